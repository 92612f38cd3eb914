"""Commands with which administrators configure pools and the leader manages their hosts."""

from __future__ import annotations

from msgspec import UNSET, UnsetType

from distroml.model.commands.base import Command, Write
from distroml.model.nodes.pools import HostStatus, PoolPatch, Sample


class SetPool(Write, frozen=True, gc=False, kw_only=True):
    """Create a pool or change its settings. This also ends the pool's backoff and clears its ``Sample``."""

    name: str
    patch: PoolPatch


class RemovePool(Write, frozen=True, gc=False, kw_only=True):
    """Remove a pool once its hosts are idle and terminated; with ``force`` at once, leaving them as they are."""

    name: str
    force: bool = False


class RequestHosts(Command, frozen=True, gc=False, kw_only=True):
    """Add the hosts that providers should create."""

    hosts: dict[str, tuple[str, ...]]
    """The names of the new hosts, by pool."""
    as_of: int
    """The log index on which the decision was based. The command is rejected if a pool has changed since."""


class MoveHosts(Command, frozen=True, gc=False, kw_only=True):
    """Change the status or reason of hosts, and drain or undrain their nodes accordingly.

    A host is skipped if its status is no longer ``was``, or if it was to be removed but has received ranks meanwhile.
    """

    pool: str
    hosts: tuple[str, ...]
    was: HostStatus | None
    """The expected current status, or None for former hosts of the pool."""
    status: HostStatus | None
    """The new status, or None to remove the hosts and their nodes from the state."""
    reason: str
    failed: bool = False
    """Whether the hosts failed to come up, in which case the pool backs off."""
    provider_ids: dict[str, str] = {}
    only_copy: str = ""
    """The new value of ``PoolHost.only_copy``."""


class AdoptHosts(Command, frozen=True, gc=False, kw_only=True):
    """Bring a restored pool up to date with its provider's list. It takes effect once after each restore."""

    pool: str
    provider_ids: dict[str, str]
    """The provider's ids of all existing hosts whose names the pool generated, by name."""


class NotePool(Command, frozen=True, gc=False, kw_only=True):
    """Update the leader's observations about a pool; see ``Pool``. UNSET fields stay unchanged."""

    pool: str
    backing_off: bool | UnsetType = UNSET
    failures: int | UnsetType = UNSET
    failure: str | UnsetType = UNSET
    trouble: str | UnsetType = UNSET
    strays: tuple[str, ...] | UnsetType = UNSET
    sample: Sample | UnsetType = UNSET


PoolCommand = SetPool | RemovePool | RequestHosts | MoveHosts | AdoptHosts | NotePool
