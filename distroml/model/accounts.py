"""Records for authentication and authorization: roles, callers and tokens."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

ALL_PROJECTS: Final = "*"
"""The wildcard project name. It matches every project, including those created later."""


class Role(StrEnum):
    """A level of access to a project. Each role includes the ones before it."""

    READ = "read"
    SUBMIT = "submit"
    ADMIN = "admin"

    def includes(self, other: Role) -> bool:
        """Return whether this role allows everything that ``other`` allows."""
        return _STRENGTH[self] >= _STRENGTH[other]


_STRENGTH: Final = {role: strength for strength, role in enumerate(Role)}


class Actor(Struct, frozen=True, gc=False, kw_only=True):
    """The requester of a command, as recorded in the log."""

    name: str
    token_id: str = ""
    address: str = ""


class Caller(Struct, frozen=True, gc=False, kw_only=True):
    """The authenticated sender of a request."""

    name: str
    roles: dict[str, Role] = {}
    """The caller's roles, keyed by project name or ``ALL_PROJECTS``."""
    subject: str = ""
    """The unique identity that scopes rate limits and idempotency keys; empty without credentials.

    Names are not unique, so they cannot serve this purpose.
    """
    token_id: str = ""
    """The token's id if the caller used one of the cluster's own tokens, otherwise empty."""
    expires_at: float | None = None
    session: str = ""
    """The key in ``Accounts.sessions``, if the credentials are a browser's cookie."""

    def actor(self, address: str) -> Actor:
        """Return the ``Actor`` that represents this caller in a command."""
        return Actor(name=self.name, token_id=self.token_id, address=address)

    def manages(self, token: Token) -> bool:
        """Return whether the caller is an admin of every project in which ``token`` has a role."""
        return all(self.may(Role.ADMIN, project) for project in token.roles or (ALL_PROJECTS,))

    def may(self, role: Role, project: str) -> bool:
        """Return whether the caller has at least ``role`` in ``project`` or in ``ALL_PROJECTS``."""
        held = (self.roles.get(project), self.roles.get(ALL_PROJECTS))
        return any(granted is not None and granted.includes(role) for granted in held)


ANYBODY: Final = Caller(name="anybody", roles={ALL_PROJECTS: Role.ADMIN})
"""Every caller of a cluster without accounts."""
NOBODY: Final = Caller(name="nobody")
"""A caller without credentials, where the cluster has accounts."""


class TokenStatus(StrEnum):
    """The validity of an access token."""

    ACTIVE = "active"
    EXPIRED = "expired"
    REVOKED = "revoked"


class Token(Struct, frozen=True, gc=False, kw_only=True):
    """The stored record of an access token. The secret cannot be derived from it."""

    token_id: str
    sha256: str
    name: str
    roles: dict[str, Role]
    create_index: int
    created_at: float
    created_by: str
    expires_at: float | None = None
    revoked_at: float | None = None
    last_used_at: float | None = None
    pinned: bool = False
    """Whether a node has the token in a file and may offer it at every start. Its revocation is then never evicted."""

    def status(self, now: float) -> TokenStatus:
        """Return whether the token is active, expired or revoked at time ``now``."""
        if self.revoked_at is not None:
            return TokenStatus.REVOKED
        if self.expires_at is not None and self.expires_at <= now:
            return TokenStatus.EXPIRED
        return TokenStatus.ACTIVE

    def caller(self) -> Caller:
        """Return the caller that this token authenticates."""
        return Caller(
            name=self.name,
            roles=self.roles,
            subject=f"token:{self.token_id}",
            token_id=self.token_id,
            expires_at=self.expires_at,
        )


class Accounts(Struct, frozen=True, gc=False, kw_only=True):
    """The part of the replicated state that defines who may make requests."""

    required: bool = False
    """Whether every node requires credentials, regardless of its own settings."""
    tokens: dict[str, Token] = {}
    """The tokens by id, oldest first."""
    sessions: dict[str, Caller] = {}
    """Browsers that are signed in, by the SHA-256 of their cookie, oldest first."""

    def without_project(self, project: str, at: float) -> Accounts:
        """Return a copy without any roles in a removed project.

        The roles would otherwise grant access to a later project of that name. A token that has no role left is
        revoked.
        """
        tokens, sessions = self.tokens.copy(), self.sessions.copy()
        for token in self.tokens.values():
            if project in token.roles:
                roles = _without(token.roles, project)
                revoked_at = at if not roles and token.revoked_at is None else token.revoked_at
                tokens[token.token_id] = replace(token, roles=roles, revoked_at=revoked_at)
        for key, caller in self.sessions.items():
            if project in caller.roles:
                sessions[key] = replace(caller, roles=_without(caller.roles, project))
        return replace(self, tokens=tokens, sessions=sessions)


def _without(roles: dict[str, Role], project: str) -> dict[str, Role]:
    return {name: role for name, role in roles.items() if name != project}
