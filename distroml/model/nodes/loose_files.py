"""Loose files: results on a node's disk that no checkpoint and no commit of a working directory covers."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from msgspec import Struct

MAX_RECORDS: Final = 20_000
"""The maximum number of loose file records in a cluster.

A node whose records do not fit reports that, and never counts as empty.
"""


class LooseKind(StrEnum):
    """Why files are loose."""

    UNCOMMITTED = "uncommitted"
    """A working directory has files that could not be committed, for example because the store was away."""
    OUTSIDE = "outside"
    """A job wrote the files outside its working directory, or a restart displaced them."""
    UNLISTED = "unlisted"
    """The log does not know their job: it came after a backup, or an earlier release removed it."""


class Directory(Struct, frozen=True, gc=False, kw_only=True):
    """A directory with loose files, as its node has measured it."""

    path: str
    """The absolute path on the node."""
    kind: LooseKind
    job_id: str = ""
    """The job that wrote the files, or empty if it is unknown."""
    file_count: int = 0
    size_bytes: int = 0

    @property
    def name(self) -> str:
        """The last part of its path, which for the directory of a run is the run's id."""
        return self.path.rpartition("/")[2]


class LooseFiles(Struct, frozen=True, gc=False, kw_only=True):
    """The replicated record of a directory with files that no commit covers.

    Its id depends on the files, so a change creates a new record.
    """

    node: str
    directory: Directory
    project: str = ""
    """The owning project, or empty if it is unknown or was removed. Only cluster administrators see the record then."""
    counted_bytes: int = 0
    """The size that counts against the project's quota."""
    found_at: float = 0.0
    tree: str = ""
    """The tree of a copy that is replicated and backed up like a job's code, or empty while only the node has the
    files.
    """
    copy_requested: bool = False
    problem: str = ""
    """Why the last attempt at a copy failed."""
    discarded: bool = False
    """Whether a user has discarded the files and the node has yet to delete them."""

    @property
    def is_only_copy(self) -> bool:
        """Whether files that are still wanted would be lost with the node."""
        return not (self.tree or self.discarded)


class DiskSearch(Struct, frozen=True, gc=False, kw_only=True):
    """A node's report on its last search for loose files."""

    drained_at: float | None = None
    """The ``Node.changed_at`` of the drain during which the search ran, if no job was left on the node."""
    index: int = 0
    """The log index from which the state includes everything that this search found."""
    problem: str = ""
    """Why the log may lack some of the node's loose files."""
