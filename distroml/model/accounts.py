"""Who asks, and what they may do: roles, callers, tokens."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

ALL_PROJECTS: Final = "*"
"""In place of a project's name: every project, also those that are made later."""


class Role(StrEnum):
    """What somebody may do in a project. Each role includes the ones before it."""

    READ = "read"
    SUBMIT = "submit"
    ADMIN = "admin"

    def includes(self, other: Role) -> bool:
        """Whether it allows all that ``other`` allows."""
        return _STRENGTH[self] >= _STRENGTH[other]


_STRENGTH: Final = {role: strength for strength, role in enumerate(Role)}


class Actor(Struct, frozen=True, gc=False, kw_only=True):
    """Who asked for a command, as the log keeps it."""

    name: str
    token_id: str = ""
    address: str = ""


class Caller(Struct, frozen=True, gc=False, kw_only=True):
    """Who sent a request, as their credentials prove."""

    name: str
    roles: dict[str, Role] = {}
    """By project, or for ``ALL_PROJECTS``."""
    subject: str = ""
    """Unique, unlike the name: what rate limits and idempotency keys belong to. Empty without credentials."""
    token_id: str = ""
    """Empty unless the credentials are one of the cluster's own tokens."""
    expires_at: float | None = None
    session: str = ""
    """The key in ``Accounts.sessions``, if the credentials are a browser's cookie."""

    def actor(self, address: str) -> Actor:
        """The caller as a command names them."""
        return Actor(name=self.name, token_id=self.token_id, address=address)

    def manages(self, token: Token) -> bool:
        """Whether the caller is an admin of every project that a token opens."""
        return all(self.may(Role.ADMIN, project) for project in token.roles or (ALL_PROJECTS,))

    def may(self, role: Role, project: str) -> bool:
        """Whether the caller has at least ``role`` in a project, or in ``ALL_PROJECTS``."""
        held = (self.roles.get(project), self.roles.get(ALL_PROJECTS))
        return any(one is not None and one.includes(role) for one in held)


ANYBODY: Final = Caller(name="anybody", roles={ALL_PROJECTS: Role.ADMIN})
"""Every caller of a cluster without accounts."""
NOBODY: Final = Caller(name="nobody")
"""A caller without credentials, where the cluster has accounts."""


class TokenStatus(StrEnum):
    """Whether a token works."""

    ACTIVE = "active"
    EXPIRED = "expired"
    REVOKED = "revoked"


class Token(Struct, frozen=True, gc=False, kw_only=True):
    """What the cluster keeps of a token. Its secret cannot be derived from that."""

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
    """A node has it in a file and may offer it at every start, so its revocation is never evicted."""

    def status(self, now: float) -> TokenStatus:
        """Whether it works at that time."""
        if self.revoked_at is not None:
            return TokenStatus.REVOKED
        if self.expires_at is not None and self.expires_at <= now:
            return TokenStatus.EXPIRED
        return TokenStatus.ACTIVE

    def caller(self) -> Caller:
        """Whoever sends it."""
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
    """Every node asks for credentials, whatever its own settings are."""
    tokens: dict[str, Token] = {}
    """By id, oldest first."""
    sessions: dict[str, Caller] = {}
    """Browsers that are signed in, by the SHA-256 of their cookie, oldest first."""

    def without_project(self, project: str, at: float) -> Accounts:
        """Without any role in a removed project, which would open a later one of that name.

        A token that has no role left is revoked.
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
