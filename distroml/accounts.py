"""Who asks, and what they may do: roles, callers, tokens."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from msgspec import Struct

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

    def may(self, role: Role, project: str) -> bool:
        """Whether the caller has at least ``role`` in a project, or in ``ALL_PROJECTS``."""
        held = (self.roles.get(project), self.roles.get(ALL_PROJECTS))
        return any(one is not None and one.includes(role) for one in held)


ANYBODY: Final = Caller(name="anybody", roles={ALL_PROJECTS: Role.ADMIN})
"""Every caller of a cluster without accounts."""
NOBODY: Final = Caller(name="nobody")
"""A caller without credentials, where the cluster has accounts."""


class Accounts(Struct, frozen=True, gc=False, kw_only=True):
    """The part of the replicated state that says who may ask."""

    required: bool = False
    """Every node asks for credentials, whatever its own settings are."""
