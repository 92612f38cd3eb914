"""Routes that describe how to sign in, and that sign a browser in through the identity provider.

The provider's redirect is a cross-site request, which carries neither our cookies nor an ``Origin``. The callback
therefore only passes the provider's response to the dashboard, which finishes with a same-origin request.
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
"""The time that a user has to sign in at the provider."""
_Text = Annotated[str, Meta(max_length=8192)]


class OidcView(Struct, frozen=True, kw_only=True):
    """The cluster's OpenID Connect provider. If ``client_id`` is null, clients cannot start a sign-in there."""

    issuer: str
    client_id: str | None
    audience: str
    scopes: str
    roles_claim: str
    public_client_secret: str | None


class SignInView(Struct, frozen=True, kw_only=True):
    """The sign-in options of a node: whether it requires credentials, and its identity provider, if any."""

    accounts: bool
    oidc: OidcView | None


class ProviderPage(Struct, frozen=True, kw_only=True):
    """The URL of the identity provider's sign-in page."""

    url: str


class DashboardPrefixQuery(Query, frozen=True, kw_only=True):
    """Query parameters with the path prefix under which the browser loaded the dashboard."""

    prefix: Annotated[
        str,
        Meta(
            max_length=1024,
            pattern=r"^(/[A-Za-z0-9._~%!$&'()*+,;=:@-]+)*\Z",
            description="the path under which a proxy serves the node, such as /ml/dash",
        ),
    ] = ""


class ProviderResponse(Query, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """The parameters of the identity provider's redirect. Unknown parameters are ignored."""

    state: _Text = ""
    code: _Text = ""
    error: _Text = ""
    error_description: _Text = ""


async def get_sign_in(call: Call, query: Read) -> web.StreamResponse:
    """Return whether a token is required, and the OpenID Connect provider that issues tokens, if any."""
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


async def begin(call: Call, query: DashboardPrefixQuery) -> web.StreamResponse:
    """Start a browser sign-in, and return the URL of the identity provider's page.

    The response sets a cookie that ties the sign-in to this browser for 15 minutes.
    """
    await limits.require_empty_body(call.request, call.settings)
    attempt = Attempt.new()
    url = await _provider(call).page_for(attempt, _redirect_uri(call, query))
    response = json_response(ProviderPage(url=url))
    set_cookie(call, response, _cookie_of(attempt.state), attempt.secret, ATTEMPT_S)
    return response


async def callback(call: Call, query: ProviderResponse) -> web.StreamResponse:
    """Receive the identity provider's redirect, and forward its parameters to the dashboard.

    Register this path as the redirect URI with the provider. The request changes no state.
    """
    params = {name: value for name, value in asdict(query).items() if value}
    headers = {
        # Relative, so that it stays under the path of a proxy.
        hdrs.LOCATION: f"../../#/sign-in?{urlencode(params, errors='replace')}",
        hdrs.CACHE_CONTROL: "no-store",
    }
    return web.Response(status=303, headers=headers)


async def finish(call: Call, query: DashboardPrefixQuery) -> web.StreamResponse:
    """Finish a browser sign-in by exchanging the provider's authorization code for a session cookie.

    Any node accepts this request. A user who has no role in the cluster gets a 403 response.
    """
    body, provider = await body_as(call, ProviderResponse), _provider(call)
    cookie = _cookie_of(body.state)
    attempt = Attempt(call.request.cookies.get(cookie, ""))
    if not (attempt.secret and hmac.compare_digest(attempt.state.encode(), body.state.encode())):
        raise Unauthorized(
            f"This sign-in did not begin in this browser at this address, or took more than {ATTEMPT_S // 60} minutes. "
            "Try again, with cookies allowed."
        )
    if body.error or not body.code:
        raise ProviderRefused(body.error or "no code", body.error_description)
    caller = await provider.caller_of(attempt, _redirect_uri(call, query), body.code)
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


def _redirect_uri(call: Call, query: DashboardPrefixQuery) -> str:
    """Return the callback URL as the browser sees it.

    Behind a proxy, only the ``Origin`` header has the browser's address for this node. Admission has validated it.
    """
    request = call.request
    origin = request.headers.get(hdrs.ORIGIN, f"{request.scheme}://{request.host}")
    return origin + query.prefix + CALLBACK


def _cookie_of(state: str) -> str:
    """Return the cookie name for a sign-in attempt. Each has its own, so several tabs can sign in at once."""
    return f"distroml_sign_in_{state[:12]}"


ROUTES = (
    Route(
        method="GET",
        path="/api/sign-in",
        name="getSignIn",
        summary="List the sign-in methods",
        tag="accounts",
        access=Access.PUBLIC,
        handler=get_sign_in,
        query=Read,
        responses=(ResponseSpec(200, "The sign-in methods", SignInView),),
    ),
    Route(
        method="POST",
        path="/api/sign-in/begin",
        name="beginSignIn",
        summary="Start a browser sign-in at the identity provider",
        tag="accounts",
        access=Access.PUBLIC,
        handler=begin,
        query=DashboardPrefixQuery,
        responses=(
            ResponseSpec(200, "The provider's page", ProviderPage, headers=("Set-Cookie",)),
        ),
        errors=(Conflict, TooManyRequests, Unavailable),
    ),
    Route(
        method="GET",
        path=CALLBACK,
        name="returnFromProvider",
        summary="Receive the identity provider's redirect",
        tag="accounts",
        access=Access.PUBLIC,
        handler=callback,
        query=ProviderResponse,
        responses=(ResponseSpec(303, "Redirect to the dashboard", headers=("Location",)),),
    ),
    Route(
        method="POST",
        path="/api/sign-in/finish",
        name="finishSignIn",
        summary="Sign a browser in with the identity provider's response",
        tag="accounts",
        access=Access.PUBLIC,
        handler=finish,
        query=DashboardPrefixQuery,
        body=ProviderResponse,
        proposes=True,
        responses=(ResponseSpec(200, "The caller", CallerView, headers=("Set-Cookie",)),),
        errors=(Conflict, PermissionDenied, TooManyRequests, Unauthorized, Unavailable),
    ),
)
