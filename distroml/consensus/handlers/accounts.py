"""Handlers for tokens and browser sessions, and the check that a command's author is still valid."""

from __future__ import annotations

from collections import Counter
from typing import Any, Final

from msgspec.structs import replace

from distroml.consensus.handlers.change import Change, Context, Handlers, Refused
from distroml.consensus.state import ClusterState
from distroml.model.accounts import ALL_PROJECTS, ANYBODY, Role, Token, TokenStatus
from distroml.model.commands import Command, Requested
from distroml.model.commands import accounts as c

MAX_TOKENS: Final = 5000
"""The maximum number of active tokens."""
MAX_PROJECT_TOKENS: Final = 500
"""The maximum number of active tokens per project, so that its admin cannot fill the table."""
MAX_ENDED_TOKENS: Final = 1000
"""The number of revoked and expired tokens that stay listed; the oldest is evicted first."""
MAX_PINNED_TOKENS: Final = 1000
"""The limit on tokens installed from nodes' files. It is separate because they restore lost access."""
MAX_SESSIONS: Final = 4096
MAX_CALLER_SESSIONS: Final = 16
"""The session limit per token or person. At this limit or `MAX_SESSIONS`, the oldest is closed."""

ACCOUNTS_OFF: Final = (
    "This cluster has no accounts: anybody who reaches it may do everything. Start a node with "
    "--auth, which makes the first admin token."
)


def check_author(state: ClusterState, command: Command) -> None:
    """Refuse a command whose token was revoked, or that is anonymous although tokens are now required.

    The proposing node may have accepted the request before it learned of the change.
    """
    by = command.by if isinstance(command, Requested) else None
    if by is None or not state.accounts.required:
        return
    if by.token_id:
        token = state.accounts.tokens.get(by.token_id)
        if token is None or token.revoked_at is not None:
            raise Refused("unauthorized", f"Token {by.token_id} was revoked; nothing was changed.")
    elif by.name == ANYBODY.name:
        raise Refused("unauthorized", "This cluster asks for tokens now; nothing was changed.")


# --- tokens ------------------------------------------------------------------------------------------------------


def _install(state: ClusterState, context: Context, command: c.InstallAdminToken) -> Change:
    tokens = state.accounts.tokens
    if command.only_first and state.accounts.required:
        raise Refused("conflict", "The cluster has its first admin token already.")
    if sum(token.pinned for token in tokens.values()) >= MAX_PINNED_TOKENS:
        raise Refused(
            "conflict", f"Nodes have installed {MAX_PINNED_TOKENS} tokens, which is the limit."
        )
    # An existing token retains its roles and its revocation.
    token = tokens.get(command.token_id) or Token(
        token_id=command.token_id,
        sha256=command.sha256,
        name="admin",
        roles={ALL_PROJECTS: Role.ADMIN},
        create_index=context.index,
        created_at=context.at,
        created_by=f"node {command.node}",
    )
    pinned = replace(token, pinned=True)
    return _changed(state, required=True, tokens=tokens | {token.token_id: pinned})


def _create(state: ClusterState, context: Context, command: c.CreateToken) -> Change:
    if not state.accounts.required:
        raise Refused("conflict", ACCOUNTS_OFF)
    if command.token_id in state.accounts.tokens:
        raise Refused("conflict", f"Token {command.token_id} exists; use a new secret.")
    for project in command.roles:
        if project != ALL_PROJECTS and state.project(project) is None:
            raise Refused("not-found", f"There is no project '{project}'.")
    tokens = _with_room(state.accounts.tokens, command.roles, context.at)
    tokens[command.token_id] = Token(
        token_id=command.token_id,
        sha256=command.sha256,
        name=command.name,
        roles=command.roles,
        create_index=context.index,
        created_at=context.at,
        created_by=command.by.name if command.by else "",
        expires_at=command.expires_at,
    )
    return _changed(state, tokens=tokens)


def _with_room(tokens: dict[str, Token], roles: dict[str, Role], at: float) -> dict[str, Token]:
    """Return a copy of the token table without the oldest inactive tokens beyond their limit.

    Raises Refused if a new token with ``roles`` would exceed a limit on active tokens.
    """
    active: list[Token] = []
    ended: list[Token] = []
    for token in tokens.values():
        if not token.pinned:
            (active if token.status(at) is TokenStatus.ACTIVE else ended).append(token)
    advice = "active tokens, which is the limit; revoke some that 'distroml token ls' lists."
    if len(active) >= MAX_TOKENS:
        raise Refused("conflict", f"The cluster has {MAX_TOKENS} {advice}")
    counts = Counter(project for token in active for project in token.roles)
    for project in roles:
        if counts[project] >= MAX_PROJECT_TOKENS:
            raise Refused("conflict", f"Project '{project}' has {MAX_PROJECT_TOKENS} {advice}")
    remaining = tokens.copy()
    for token in ended[:-MAX_ENDED_TOKENS]:
        del remaining[token.token_id]
    return remaining


def _revoke(state: ClusterState, context: Context, command: c.RevokeToken) -> Change:
    accounts = state.accounts
    token = accounts.tokens.get(command.token_id)
    if token is None:
        raise Refused("not-found", f"There is no token '{command.token_id}'.")
    if token.revoked_at is not None:
        return Change(state)
    admins = [
        candidate
        for candidate in accounts.tokens.values()
        if candidate.roles.get(ALL_PROJECTS) is Role.ADMIN
        and candidate.status(context.at) is TokenStatus.ACTIVE
    ]
    if admins == [token] and not command.force:
        raise Refused(
            "conflict",
            f"Token {token.token_id} is the last admin token of the cluster. Create another one "
            "first, or use --force (force=true in the API).",
        )
    return _changed(
        state,
        tokens=accounts.tokens | {token.token_id: replace(token, revoked_at=context.at)},
        sessions={
            key: session
            for key, session in accounts.sessions.items()
            if session.token_id != token.token_id
        },
    )


def _record_use(state: ClusterState, context: Context, command: c.RecordTokenUse) -> Change:
    tokens = state.accounts.tokens.copy()
    for token_id, at in command.used_at.items():
        token = tokens.get(token_id)
        if token is not None and at > (token.last_used_at or 0):
            tokens[token_id] = replace(token, last_used_at=at)
    return _changed(state, tokens=tokens)


# --- sessions ----------------------------------------------------------------------------------------------------


def _open_session(state: ClusterState, context: Context, command: c.OpenSession) -> Change:
    if not state.accounts.required:
        raise Refused("conflict", ACCOUNTS_OFF)
    caller = command.caller
    if token := state.accounts.tokens.get(caller.token_id):
        caller = replace(caller, roles=token.roles)  # a project may have been removed meanwhile
    sessions = {
        key: session
        for key, session in state.accounts.sessions.items()
        if (session.expires_at or 0) > context.at
    }
    own = [key for key, session in sessions.items() if session.subject == caller.subject]
    if len(own) >= MAX_CALLER_SESSIONS or len(sessions) >= MAX_SESSIONS:
        del sessions[next(iter(own or sessions))]
    sessions[caller.session] = caller
    return _changed(state, sessions=sessions)


def _close_session(state: ClusterState, context: Context, command: c.CloseSession) -> Change:
    sessions = state.accounts.sessions.copy()
    sessions.pop(command.session, None)
    return _changed(state, sessions=sessions)


def _changed(state: ClusterState, **changes: Any) -> Change:
    return Change(replace(state, accounts=replace(state.accounts, **changes)))


HANDLERS: Final[Handlers] = {
    c.InstallAdminToken: _install,
    c.CreateToken: _create,
    c.RevokeToken: _revoke,
    c.RecordTokenUse: _record_use,
    c.OpenSession: _open_session,
    c.CloseSession: _close_session,
}
