"""Commands about tokens and browser sessions. They carry hashes, never secrets."""

from __future__ import annotations

from distroml.model.accounts import Caller, Role
from distroml.model.commands.base import Command, Requested, Write


class InstallAdminToken(Requested, frozen=True, gc=False, kw_only=True):
    """Install the token from a node's file as an admin token for all projects, and enable accounts."""

    token_id: str
    sha256: str
    node: str
    only_first: bool = False
    """Whether to reject the command if accounts are already enabled, so that only one of several nodes' tokens wins."""


class CreateToken(Write, frozen=True, gc=False, kw_only=True):
    """Add a token. The node that took the request has checked that the caller may grant the roles."""

    token_id: str
    sha256: str
    name: str
    roles: dict[str, Role]
    expires_at: float | None = None


class RevokeToken(Requested, frozen=True, gc=False, kw_only=True):
    """Revoke a token and close its sessions."""

    token_id: str
    force: bool = False
    """Whether to revoke even the cluster's last admin token."""


class RecordTokenUse(Command, frozen=True, gc=False, kw_only=True):
    """Record when tokens were last used at a node, by token id."""

    used_at: dict[str, float]


class OpenSession(Requested, frozen=True, gc=False, kw_only=True):
    """Open a browser session for ``caller``. ``caller.session`` is the hash of the session's cookie."""

    caller: Caller


class CloseSession(Requested, frozen=True, gc=False, kw_only=True):
    """Close a browser session."""

    session: str


AccountCommand = (
    InstallAdminToken | CreateToken | RevokeToken | RecordTokenUse | OpenSession | CloseSession
)
