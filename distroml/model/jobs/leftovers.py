"""What a job that was removed from the cluster has left in its store."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

LEADER: Final = ""
"""Among ``Deletion.pending``: whichever node leads, since it cleans the stores that all nodes share."""


class Deletion(Struct, frozen=True, gc=False, kw_only=True):
    """Files that somebody has asked to be deleted."""

    directories: tuple[str, ...]
    pending: tuple[str, ...]
    """The nodes that have yet to delete theirs."""
    index: int
    """Of the entry that asked."""


class Leftover(Struct, frozen=True, gc=False, kw_only=True):
    """The files of one deleted job. They count against its project's quota until their deletion is asked for."""

    project: str
    name: str
    store: str
    size_bytes: int
    forgotten_at: float
    directories: tuple[str, ...]
    """All of a job that ran here. Of an imported or restored one what was listed: the rest may be another cluster's."""
    deletion: Deletion | None = None
