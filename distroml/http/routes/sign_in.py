"""How to sign in, for clients that have no token yet, and a browser's way to the identity provider and back.

The provider's redirect is a request from another site, which brings neither our cookies nor an ``Origin``. So the
callback only hands the response to the dashboard, which finishes with a request of its own.
"""

from __future__ import annotations

import hmac
from typing import Annotated, Final
from urllib.parse import urlencode

from aiohttp import hdrs, web
from msgspec import Meta, Struct
from msgspec.structs import asdict

from distroml.errors import Conflict, PermissionDenied, TooManyRequests, Unauthorized, Unavailable
from distroml.http.auth.browser import Attempt, BrowserSignIn
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, json_response
from distroml.http.handling.writes import body_as
from distroml.http.routes.session import open_session, set_cookie
from distroml.http.server import limits
from distroml.http.server.limits import Query, Read
from distroml.http.views.accounts import CallerView
from distroml.security.identity_provider import ProviderRefused

CALLBACK: Final = "/api/sign-in/callback"
ATTEMPT_S: Final = 900
"""How long the user may take at the provider."""
_Text = Annotated[str, Meta(max_length=8192)]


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


class ProviderPage(Struct, frozen=True, kw_only=True):
    """Where a browser goes to sign in."""

    url: str


class Place(Query, frozen=True, kw_only=True):
    """Where the browser has the dashboard."""

    prefix: Annotated[
        str,
        Meta(
            max_length=1024,
            pattern=r"^(/[A-Za-z0-9._~%!$&'()*+,;=:@-]+)*\Z",
            description="the path under which a proxy serves the node, such as /ml/dash",
        ),
    ] = ""


class ProviderResponse(Query, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """What a browser brings back from the identity provider. Providers add parameters of their own, which are ignored."""

    state: _Text = ""
    code: _Text = ""
    error: _Text = ""
    error_description: _Text = ""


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


async def begin(call: Call, query: Place) -> web.StreamResponse:
    """The provider's page, and a cookie that ties the sign-in to this browser for 15 minutes."""
    await limits.read_nothing(call.request, call.settings)
    attempt = Attempt.new()
    url = await _provider(call).page_for(attempt, _redirect_uri(call, query))
    response = json_response(ProviderPage(url=url))
    set_cookie(call, response, _cookie_of(attempt.state), attempt.secret, ATTEMPT_S)
    return response


async def callback(call: Call, query: ProviderResponse) -> web.StreamResponse:
    """The redirect URI to register with the provider. It changes nothing, and leads only to the dashboard."""
    given = {name: value for name, value in asdict(query).items() if value}
    headers = {
        # Relative, so that it stays under the path of a proxy.
        hdrs.LOCATION: f"../../#/sign-in?{urlencode(given, errors='replace')}",
        hdrs.CACHE_CONTROL: "no-store",
    }
    return web.Response(status=303, headers=headers)


async def finish(call: Call, query: Place) -> web.StreamResponse:
    """Exchange the provider's code for a session, at any node. A user without a role gets none."""
    given, provider = await body_as(call, ProviderResponse), _provider(call)
    cookie = _cookie_of(given.state)
    attempt = Attempt(call.request.cookies.get(cookie, ""))
    if not (attempt.secret and hmac.compare_digest(attempt.state.encode(), given.state.encode())):
        raise Unauthorized(
            f"This sign-in did not begin in this browser at this address, or took more than {ATTEMPT_S // 60} minutes. "
            "Try again, with cookies allowed."
        )
    if given.error or not given.code:
        raise ProviderRefused(given.error or "no code", given.error_description)
    caller = await provider.caller_of(attempt, _redirect_uri(call, query), given.code)
    response = await open_session(call, caller, provider.session_s)
    set_cookie(call, response, cookie, "", 0)
    return response


def _provider(call: Call) -> BrowserSignIn:
    provider = call.services.authenticator.browser_sign_in
    if provider is None:
        raise Conflict(
            f"Node '{call.services.name}' has no identity provider for browsers; all nodes need oidc_issuer and "
            "oidc_client_id. Sign in with a token."
        )
    return provider


def _redirect_uri(call: Call, place: Place) -> str:
    """Behind a proxy, only the page's origin shows which address the browser uses. Admission has checked it."""
    request = call.request
    origin = request.headers.get(hdrs.ORIGIN, f"{request.scheme}://{request.host}")
    return origin + place.prefix + CALLBACK


def _cookie_of(state: str) -> str:
    """Each sign-in has its own, so that several tabs can be at the provider at once."""
    return f"distroml_sign_in_{state[:12]}"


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
    Route(
        method="POST",
        path="/api/sign-in/begin",
        name="beginSignIn",
        summary="Begin to sign a browser in at the identity provider",
        tag="accounts",
        access=Access.PUBLIC,
        handler=begin,
        query=Place,
        responses=(
            ResponseSpec(200, "The provider's page", ProviderPage, headers=("Set-Cookie",)),
        ),
        errors=(Conflict, TooManyRequests, Unavailable),
    ),
    Route(
        method="GET",
        path=CALLBACK,
        name="returnFromProvider",
        summary="Where the identity provider sends a browser back to",
        tag="accounts",
        access=Access.PUBLIC,
        handler=callback,
        query=ProviderResponse,
        responses=(ResponseSpec(303, "To the dashboard", headers=("Location",)),),
    ),
    Route(
        method="POST",
        path="/api/sign-in/finish",
        name="finishSignIn",
        summary="Sign a browser in with the identity provider's response",
        tag="accounts",
        access=Access.PUBLIC,
        handler=finish,
        query=Place,
        body=ProviderResponse,
        proposes=True,
        responses=(ResponseSpec(200, "The caller", CallerView, headers=("Set-Cookie",)),),
        errors=(Conflict, PermissionDenied, TooManyRequests, Unauthorized, Unavailable),
    ),
)
