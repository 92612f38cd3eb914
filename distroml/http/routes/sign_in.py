"""How to sign in, for clients that have no token yet."""

from __future__ import annotations

from aiohttp import web
from msgspec import Struct

from distroml.http.handling.table import Access, Call, ResponseSpec, Route, json_response
from distroml.http.server.limits import Read


class OidcView(Struct, frozen=True, kw_only=True):
    """The identity provider whose tokens count. Without a client id, clients cannot sign in there."""

    issuer: str
    client_id: str | None
    audience: str
    scopes: str
    roles_claim: str
    public_client_secret: str | None


class SignInView(Struct, frozen=True, kw_only=True):
    """Whether this node asks for credentials, and where people can get some."""

    accounts: bool
    oidc: OidcView | None


async def get_sign_in(call: Call, query: Read) -> web.StreamResponse:
    """Whether a token is needed, and which identity provider gives one."""
    provider = None
    if oidc := call.settings.oidc:
        provider = OidcView(
            issuer=oidc.issuer,
            client_id=oidc.client_id or None,
            audience=oidc.audience,
            scopes=oidc.scopes,
            roles_claim=oidc.roles_claim,
            public_client_secret=oidc.public_client_secret or None,
        )
    return json_response(SignInView(accounts=call.services.authenticator.required, oidc=provider))


ROUTES = (
    Route(
        method="GET",
        path="/api/sign-in",
        name="getSignIn",
        summary="How to sign in",
        tag="accounts",
        access=Access.PUBLIC,
        handler=get_sign_in,
        query=Read,
        responses=(ResponseSpec(200, "The ways to sign in", SignInView),),
    ),
)
