"""Who the caller is, and browser sessions.

A browser exchanges its token for a cookie that scripts cannot read, and that it also sends with
EventSource, WebSocket and downloads. The cookie is a secret of its own, with its hash in the
replicated state: it works at any node, and signing out ends it everywhere.
"""

from __future__ import annotations

import math
import secrets

from aiohttp import web
from msgspec.structs import replace

from distroml.consensus.handlers.accounts import ACCOUNTS_OFF
from distroml.errors import Conflict, PermissionDenied, TooManyRequests, Unauthorized, Unavailable
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, json_response
from distroml.http.handling.writes import proposed
from distroml.http.server import limits
from distroml.http.server.addresses import network_of
from distroml.http.server.limits import Query, Read
from distroml.http.views.accounts import CallerView, SessionView, caller_view
from distroml.model.accounts import NOBODY, Caller
from distroml.model.commands.accounts import CloseSession, OpenSession
from distroml.security import tokens

SESSION_S = 12 * 3600


async def whoami(call: Call, query: Read) -> web.StreamResponse:
    """The name and roles that the request's credentials have."""
    return json_response(caller_view(call.caller))


async def get_session(call: Call, query: Query) -> web.StreamResponse:
    """Whether a browser has to sign in. Not being signed in is no error here."""
    caller = await _caller(call)
    view = None if caller is NOBODY else caller_view(caller)
    return json_response(SessionView(accounts=call.services.authenticator.required, caller=view))


async def sign_in(call: Call, query: Query) -> web.StreamResponse:
    """Exchange the bearer token for a cookie. It lasts 12 hours, and no longer than the token."""
    await limits.read_nothing(call.request, call.settings)
    if not call.caller.subject:
        raise Conflict(ACCOUNTS_OFF)
    if call.caller.session:
        raise PermissionDenied("A session cannot extend itself; sign in with a token.")
    return await open_session(call, call.caller)


async def open_session(call: Call, caller: Caller, lasts_s: float | None = None) -> web.Response:
    """The response that signs a browser in; by default for ``SESSION_S``, and no longer than the credentials last."""
    now, secret = call.now, secrets.token_hex(tokens.SECRET_BYTES)
    expires_at = now + lasts_s if lasts_s else min(now + SESSION_S, caller.expires_at or math.inf)
    caller = replace(caller, session=tokens.digest(secret), expires_at=expires_at)
    await proposed(call, OpenSession(caller=caller, by=caller.actor(call.address)))
    response = json_response(caller_view(caller))
    set_cookie(
        call, response, call.services.authenticator.cookie, secret, math.ceil(expires_at - now)
    )
    return response


async def sign_out(call: Call, query: Query) -> web.StreamResponse:
    """End the browser's session, if it has one."""
    await limits.read_nothing(call.request, call.settings)
    caller = await _caller(call)
    if caller.session:
        command = CloseSession(session=caller.session, by=caller.actor(call.address))
        # It is refused only if the token was revoked meanwhile, which has ended the session too.
        await call.services.propose(command, call.settings.write_timeout_s)
    response = web.Response(status=204)
    set_cookie(call, response, call.services.authenticator.cookie, "", 0)
    return response


async def _caller(call: Call) -> Caller:
    """The caller of a public route, by the tokens and sessions last known."""
    try:
        return await call.services.authenticator.authenticate(
            call.request, network_of(call.address), max_age_s=math.inf
        )
    except Unauthorized:
        return NOBODY


def set_cookie(call: Call, response: web.Response, name: str, value: str, max_age_s: int) -> None:
    """One that scripts cannot read, and that only our own pages send."""
    # Behind a proxy that ends TLS, only the page's origin shows that the browser uses it.
    secure = call.request.secure or call.request.headers.get("Origin", "").startswith("https://")
    response.set_cookie(
        name,
        value,
        max_age=max_age_s,
        httponly=True,
        samesite="Strict",
        secure=secure,
    )


ROUTES = (
    Route(
        method="GET",
        path="/api/whoami",
        name="whoami",
        summary="The identity and roles of your credentials",
        tag="accounts",
        access=Access.AUTHENTICATED,
        handler=whoami,
        stale_ok=True,
        query=Read,
        responses=(ResponseSpec(200, "The caller", CallerView),),
    ),
    Route(
        method="GET",
        path="/api/session",
        name="getSession",
        summary="Whether a browser is signed in",
        tag="accounts",
        access=Access.PUBLIC,
        handler=get_session,
        responses=(ResponseSpec(200, "The session", SessionView),),
        errors=(TooManyRequests, Unavailable),
    ),
    Route(
        method="POST",
        path="/api/session",
        name="signIn",
        summary="Sign a browser in",
        tag="accounts",
        access=Access.AUTHENTICATED,
        handler=sign_in,
        proposes=True,
        responses=(ResponseSpec(200, "The caller", CallerView, headers=("Set-Cookie",)),),
        errors=(PermissionDenied,),
    ),
    Route(
        method="DELETE",
        path="/api/session",
        name="signOut",
        summary="Sign a browser out",
        tag="accounts",
        access=Access.PUBLIC,
        handler=sign_out,
        proposes=True,
        responses=(ResponseSpec(204, "The session has ended", headers=("Set-Cookie",)),),
    ),
)
