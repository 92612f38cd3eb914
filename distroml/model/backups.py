"""What a cluster knows of its backups."""

from __future__ import annotations

from msgspec import Struct


class LastBackup(Struct, frozen=True, gc=False, kw_only=True):
    """The newest backup that a client has received whole, and verified."""

    at: float
    """When its state was read."""
    index: int
    """How much of the log its state has."""
    with_files: bool
