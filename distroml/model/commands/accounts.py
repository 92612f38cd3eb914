"""Commands about tokens and browser sessions. They carry hashes, never secrets."""

from __future__ import annotations

from distroml.model.accounts import Caller, Role
from distroml.model.commands.base import Command, Requested, Write


class InstallAdminToken(Requested, frozen=True, gc=False, kw_only=True):
    """A token in a node's file becomes an admin of all projects. This turns accounts on."""

    token_id: str
    sha256: str
    node: str
    only_first: bool = False
    """Refuse it if accounts are on already: of nodes that each made a token, one wins."""


class CreateToken(Write, frozen=True, gc=False, kw_only=True):
    """Add a token. The node that took the request has checked that the caller may grant the roles."""

    token_id: str
    sha256: str
    name: str
    roles: dict[str, Role]
    expires_at: float | None = None


class RevokeToken(Requested, frozen=True, gc=False, kw_only=True):
    """End a token and its sessions."""

    token_id: str
    force: bool = False
    """Even if it is the last admin token of the cluster."""


class RecordTokenUse(Command, frozen=True, gc=False, kw_only=True):
    """When tokens were used at a node, by id."""

    used_at: dict[str, float]


class OpenSession(Requested, frozen=True, gc=False, kw_only=True):
    """A browser signs in: its cookie, whose hash is ``caller.session``, stands for the caller."""

    caller: Caller


class CloseSession(Requested, frozen=True, gc=False, kw_only=True):
    """A browser signs out."""

    session: str


AccountCommand = (
    InstallAdminToken | CreateToken | RevokeToken | RecordTokenUse | OpenSession | CloseSession
)
