"""Routes for the caller's identity and for browser sessions.

A browser exchanges its token for an HttpOnly cookie, which it also sends with EventSource, WebSocket and download
requests. The cookie is a separate secret whose hash is in the replicated state, so it works at any node and signing out
invalidates it everywhere.
"""

from __future__ import annotations

import math
import secrets
from typing import Annotated

from aiohttp import web
from msgspec import Meta, Struct
from msgspec.structs import replace

from distroml.consensus.handlers.accounts import ACCOUNTS_OFF
from distroml.errors import Conflict, PermissionDenied, TooManyRequests, Unauthorized, Unavailable
from distroml.http.auth.own_user import OWN_SESSION
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, json_response
from distroml.http.handling.writes import body_as, propose_or_raise
from distroml.http.server import limits
from distroml.http.server.addresses import network_of
from distroml.http.server.limits import Query, Read
from distroml.http.views.accounts import CallerView, SessionView, caller_view
from distroml.model.accounts import NOBODY, Caller
from distroml.model.commands.accounts import CloseSession, OpenSession
from distroml.security import tickets, tokens

SESSION_S = 12 * 3600


class TicketRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """The ticket of a run of distroml-run."""

    ticket: Annotated[
        str,
        Meta(
            pattern=f"^{tickets.PATTERN}$", description="path of the address that the run printed"
        ),
    ]


async def whoami(call: Call, query: Read) -> web.StreamResponse:
    """Return the name and roles that belong to the request's credentials."""
    return json_response(caller_view(call.caller))


async def get_session(call: Call, query: Query) -> web.StreamResponse:
    """Return whether the cluster requires signing in, and who is signed in.

    Without valid credentials, the response is still 200 and ``caller`` is null.
    """
    caller = await _caller(call)
    view = None if caller is NOBODY else caller_view(caller)
    required, host = call.services.authenticator.required, call.settings.launcher_host
    return json_response(SessionView(accounts=required, caller=view, launcher_host=host))


async def sign_in(call: Call, query: Query) -> web.StreamResponse:
    """Exchange a bearer token for a session cookie, which expires after 12 hours or with the token if sooner."""
    await limits.require_empty_body(call.request, call.settings)
    if not call.caller.subject:
        raise Conflict(ACCOUNTS_OFF)
    if call.caller.session:
        raise PermissionDenied("A session cannot extend itself; sign in with a token.")
    return await open_session(call, call.caller)


async def sign_in_with_ticket(call: Call, query: Query) -> web.StreamResponse:
    """Exchange the ticket in the address that distroml-run prints for a session cookie.

    Both work only on connections from the Unix user who started the run. A cluster's nodes accept no ticket.
    """
    body = await body_as(call, TicketRequest)
    if not call.settings.launcher_host:
        raise Conflict("Only distroml-run has tickets; sign in with a token.")
    caller = await call.services.authenticator.of_ticket(call.request, body.ticket)
    return await open_session(call, caller, prefix=OWN_SESSION)


async def open_session(
    call: Call, caller: Caller, lasts_s: float | None = None, *, prefix: str = ""
) -> web.Response:
    """Open a browser session and return the response that sets its cookie.

    Without ``lasts_s``, the session lasts ``SESSION_S`` or until the credentials expire, whichever is sooner.
    Its secret begins with ``prefix``.
    """
    now, secret = call.now, prefix + secrets.token_hex(tokens.SECRET_BYTES)
    expires_at = now + lasts_s if lasts_s else min(now + SESSION_S, caller.expires_at or math.inf)
    caller = replace(caller, session=tokens.digest(secret), expires_at=expires_at)
    await propose_or_raise(call, OpenSession(caller=caller, by=caller.actor(call.address)))
    response = json_response(caller_view(caller))
    set_cookie(
        call, response, call.services.authenticator.cookie, secret, math.ceil(expires_at - now)
    )
    return response


async def sign_out(call: Call, query: Query) -> web.StreamResponse:
    """Close the browser's session on all nodes, if it has one, and clear its cookie."""
    await limits.require_empty_body(call.request, call.settings)
    caller = await _caller(call)
    if caller.session:
        command = CloseSession(session=caller.session, by=caller.actor(call.address))
        # This is rejected only if the token was revoked meanwhile, which also closed the session.
        await call.services.propose(command, call.settings.write_timeout_s)
    response = web.Response(status=204)
    set_cookie(call, response, call.services.authenticator.cookie, "", 0)
    return response


async def _caller(call: Call) -> Caller:
    """Identify the caller of a public route from possibly stale state. Invalid credentials yield ``NOBODY``."""
    try:
        return await call.services.authenticator.authenticate(
            call.request, network_of(call.address), max_age_s=math.inf
        )
    except Unauthorized:
        return NOBODY


def set_cookie(call: Call, response: web.Response, name: str, value: str, max_age_s: int) -> None:
    """Set an HttpOnly, SameSite=Strict cookie, which is also Secure if the browser uses HTTPS."""
    # Behind a TLS-terminating proxy, only the Origin header shows that the browser uses HTTPS.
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
        summary="Get the identity and roles of your credentials",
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
        summary="Check whether a browser is signed in",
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
        method="POST",
        path="/api/session/ticket",
        name="signInWithTicket",
        summary="Sign a browser in with the address that distroml-run printed",
        tag="accounts",
        access=Access.PUBLIC,
        handler=sign_in_with_ticket,
        body=TicketRequest,
        proposes=True,
        responses=(ResponseSpec(200, "The caller", CallerView, headers=("Set-Cookie",)),),
        errors=(Conflict, Unauthorized, Unavailable),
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
