"""Tokens: create, list, revoke. An admin of some projects sees only tokens that open no others."""

from __future__ import annotations

import asyncio
import time
from typing import Annotated

from aiohttp import web
from msgspec import Meta

from distroml.consensus.handlers.accounts import ACCOUNTS_OFF
from distroml.errors import Conflict, NotFound, PermissionDenied
from distroml.http.handling.table import (
    Access,
    Call,
    ResponseSpec,
    Route,
    json_response,
    project_of,
)
from distroml.http.handling.writes import body_as, proposed, replayed, write_fields
from distroml.http.server import limits
from distroml.http.server.limits import Query, Read
from distroml.http.services import Services
from distroml.http.views import accounts as views
from distroml.http.views.jobs import timestamp
from distroml.model import GONE, NodeStatus
from distroml.model.accounts import ALL_PROJECTS, Role, TokenStatus
from distroml.model.commands.accounts import CreateToken, RevokeToken
from distroml.security import tokens

CONFIRM_WAIT_S = 3.0
"""How long a revocation waits for the other nodes to report that they have applied it."""
CONFIRM_POLL_S = 0.05


class TokenQuery(Read, frozen=True, kw_only=True):
    """Parameters of the token list."""

    project: Annotated[views.ProjectOrAll, Meta(description="only tokens that open it")] | None = (
        None
    )
    all: Annotated[bool, Meta(description="also revoked and expired ones")] = False


class RevokeQuery(Query, frozen=True, kw_only=True):
    """Parameters of a revocation."""

    force: Annotated[bool, Meta(description="even the last admin token of the cluster")] = False


async def create(call: Call, query: Query) -> web.StreamResponse:
    """Create a token. A secret that the node made is not kept: a retry with the same key gets 409 and the token's id."""
    asked = await body_as(call, views.TokenRequest)
    if not call.caller.subject:
        raise Conflict(ACCOUNTS_OFF)
    await call.services.read_barrier(call.settings.write_timeout_s)  # a project may be new
    _check_roles(call, asked)
    text = tokens.new_token()
    sha256 = asked.secret_sha256 or tokens.hash_of(text)
    command = CreateToken(
        **write_fields(call, asked),
        token_id=tokens.id_of(sha256),
        sha256=sha256,
        name=asked.name,
        roles=asked.roles,
        expires_at=_expiry(call, asked.expires_in_s),
    )
    outcome = await proposed(call, command)
    known = call.services.state().accounts.tokens.values()
    token = next((one for one in known if one.create_index == outcome.index), None)
    if token is None:
        raise NotFound("The token that this request created has ended since.")
    if token.sha256 != sha256:
        raise Conflict(
            f"This request has created token {token.token_id} before, and its secret cannot be shown "
            "again. If that response was lost, revoke the token and create one with a new key.",
            token_id=token.token_id,
        )
    shown = None if asked.secret_sha256 else text
    view = views.CreatedToken(**views.token_fields(token, call.now), token=shown)
    response = json_response(view, status=201)
    response.headers.update(replayed(outcome))
    return response


def _check_roles(call: Call, asked: views.TokenRequest) -> None:
    for project in asked.roles:
        if project != ALL_PROJECTS:
            project_of(call, Role.ADMIN, project)
        elif not call.caller.may(Role.ADMIN, ALL_PROJECTS):
            raise PermissionDenied(
                "Only an admin of all projects can grant roles in all of them; name your projects.",
                field="roles",
            )


def _expiry(call: Call, expires_in_s: int | None) -> float | None:
    """When a new token expires. A project's admin cannot outlast their own token by making another."""
    own = call.services.state().accounts.tokens.get(call.caller.token_id)
    latest = None if own is None or call.caller.may(Role.ADMIN, ALL_PROJECTS) else own.expires_at
    if expires_in_s is None:
        return latest
    if latest is not None and call.now + expires_in_s > latest:
        raise PermissionDenied(
            f"Your own token expires at {timestamp(latest)}; a token that you create cannot last longer.",
            field="expires_in_s",
        )
    return call.now + expires_in_s


async def list_tokens(call: Call, query: TokenQuery) -> web.StreamResponse:
    """The tokens that the caller manages."""
    if query.project not in (None, ALL_PROJECTS):
        project_of(call, Role.ADMIN, query.project)
    now = call.now
    rows = [
        views.TokenView(**views.token_fields(token, now))
        for token in reversed(call.services.state().accounts.tokens.values())
        if call.caller.manages(token)
        and (query.all or token.status(now) is TokenStatus.ACTIVE)
        and (query.project is None or token.caller().may(Role.READ, query.project))
    ]
    return json_response(views.TokenList(tokens=rows))


async def revoke(call: Call, query: RevokeQuery) -> web.StreamResponse:
    """Revoke a token. The response comes when the nodes that can be reached refuse it."""
    await limits.read_nothing(call.request, call.settings)
    services, token_id = call.services, call.request.match_info["token_id"]
    if token_id not in services.state().accounts.tokens:
        await services.read_barrier(call.settings.write_timeout_s)
    token = services.state().accounts.tokens.get(token_id)
    if token is None or not call.caller.manages(token):
        raise NotFound(
            "There is no token of that id; 'distroml token ls' lists yours.", field="token_id"
        )
    outcome = await proposed(call, RevokeToken(token_id=token_id, force=query.force))
    fields = views.token_fields(services.state().accounts.tokens.get(token_id, token), call.now)
    unconfirmed = await _unconfirmed(services, outcome.index)
    return json_response(views.RevokedToken(**fields, unconfirmed_nodes=unconfirmed))


async def _unconfirmed(services: Services, index: int) -> list[str]:
    """Wait for the live nodes to apply an entry. Returns those that may be running without it."""
    deadline_s = time.monotonic() + CONFIRM_WAIT_S
    while True:
        heard = services.observed()
        behind = {
            name: node.status
            for name, node in services.state().nodes.items()
            if name != services.name
            and node.status is not NodeStatus.LEFT
            and (name not in heard or heard[name].report.applied_index < index)
        }
        if all(status in GONE for status in behind.values()) or time.monotonic() >= deadline_s:
            return sorted(behind)
        await asyncio.sleep(CONFIRM_POLL_S)


ROUTES = (
    Route(
        method="POST",
        path="/api/tokens",
        name="createToken",
        summary="Create a token",
        tag="accounts",
        access=Access.ADMIN,
        handler=create,
        body=views.TokenRequest,
        write=True,
        responses=(ResponseSpec(201, "The token, with its secret", views.CreatedToken),),
        errors=(NotFound, PermissionDenied),
    ),
    Route(
        method="GET",
        path="/api/tokens",
        name="listTokens",
        summary="List tokens, newest first",
        tag="accounts",
        access=Access.ADMIN,
        handler=list_tokens,
        query=TokenQuery,
        responses=(ResponseSpec(200, "The tokens", views.TokenList),),
        errors=(NotFound,),
    ),
    Route(
        method="DELETE",
        path="/api/tokens/{token_id}",
        name="revokeToken",
        summary="Revoke a token",
        tag="accounts",
        access=Access.ADMIN,
        handler=revoke,
        query=RevokeQuery,
        proposes=True,
        responses=(ResponseSpec(200, "The token, revoked", views.RevokedToken),),
    ),
)
