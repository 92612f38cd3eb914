"""The ledger: a node's record of a working directory's snapshots and file states.

The ledger is stored on disk, so that any worker can take over.

Neither the ledger nor the files that it describes are fsynced. It is therefore invalid after a reboot or in a copy of
the data directory, and the node then starts from the committed files.
"""

from __future__ import annotations

import os
from pathlib import Path

import msgspec
from msgspec import Struct, field

from distroml.common.decoders import MsgpackDecoder
from distroml.common.files import replacing
from distroml.errors import UNDECODABLE
from distroml.model import Basis, Moment, Pattern
from distroml.runtime.workspace.workdir.detection.scanning import Stamps
from distroml.runtime.workspace.workdir.layout import RunDirectory
from distroml.runtime.workspace.workdir.merge import Entries


class Version(Struct, frozen=True):
    """A local directory snapshot: its metadata, and the entries of all files that scripts had written.

    ``moment.tree`` is filled in only when the snapshot is committed.
    """

    moment: Moment = Moment()
    entries: Entries = {}


class Ledger(Struct, kw_only=True):
    """The directory snapshots of one node's working directory, and the known state of its files.

    Modify it only while holding the directory's lock. Replace ``Entries`` rather than mutating them, because another
    thread may be committing them.
    """

    home: str
    generation: int = 0
    """The generation whose scripts work in the directory."""
    began_s: float = 0.0
    """The monotonic time at which the generation's ranks left their starting barrier."""
    scripts: int = 0
    """The number of the generation's scripts on this node; 0 once their remaining files were assessed."""
    since: int = 0
    """The generation that started from ``base``.

    This field and the next five mirror those of ``KeptFolder`` and ``FolderPart``.
    """
    node_count: int = 1
    node_rank: int = 0
    logs: set[str] = set()
    saves: list[Pattern] = []
    inherited_ns: int = 0
    ranks: list[int] = []
    """The ranks on this node."""
    base: Entries = {}
    """The files that all nodes started from."""
    lacks_shards: bool = False
    """Whether this node has not fetched the shards of other nodes' ranks that ``base`` has."""
    versions: list[Version] = field(default_factory=lambda: [Version()])
    """The retained directory snapshots, oldest first."""
    fallback: Entries | None = None
    """The files to roll back to if scripts fail to start from a save that was only presumed complete.

    See ``FolderPart.fallback``.
    """
    set_aside: Entries = {}
    """Displaced files that are not yet committed."""
    exports: frozenset[str] = frozenset()
    """The paths in ``set_aside`` that are finished results of a failed script; see ``SetAside.is_export``."""
    revision: int = 0
    """A counter that is incremented whenever there is something new to commit."""
    committed: int = -1
    """The last committed revision."""
    settled: Stamps = {}
    """Stamps of the files on disk that match the newest snapshot or the submitted code."""
    directories: set[str] = set()
    """The directories that existed when ``settled`` was recorded."""
    left_out: set[str] = set()
    """Directories with too many files to back up."""
    closed: Stamps = {}
    """Stamps of the files that a script has written and closed since the newest snapshot."""
    opened: dict[str, int] = {}
    """Files that were last seen open for writing, with the file system time when that was first noticed."""
    openers: dict[str, list[int]] = {}
    """The ids of the processes that had each file in ``opened`` open."""
    standing: Stamps = {}
    """Files that stay open across saves, such as logs and mapped files, with their stamps when first noticed."""
    in_place: set[str] = set()
    """The files in ``standing`` that may be modified anywhere, rather than only appended to."""
    accepted_ns: int = 0
    """The time of the on-disk state that the generation started from, which may not have been copied yet."""
    accepted: Basis = Basis.START
    """The evidence that the state at ``accepted_ns`` was complete."""
    unfinished: str = ""
    """Why the changes since the newest snapshot are an incomplete save, until the interrupted step is repeated."""
    declared_ns: int = 0
    """The time of the last ``distroml.saved`` call that a snapshot covers; 0 if none in this generation."""
    own: list[str] = []
    """The files that earlier scripts of this job had left when the generation began."""
    saved: bool = False
    """Whether the files in ``own`` include a save to resume from."""

    @property
    def entries(self) -> Entries:
        return self.versions[-1].entries

    @property
    def moments(self) -> list[Moment]:
        return [version.moment for version in self.versions]

    @property
    def set_aside_trees(self) -> dict[bool, Entries]:
        """The displaced files, split by ``SetAside.is_export`` into the trees that are committed."""
        trees: dict[bool, Entries] = {}
        for path, entry in self.set_aside.items():
            trees.setdefault(path in self.exports, {})[path] = entry
        return trees

    @property
    def blobs(self) -> set[str]:
        """The names of all blobs that may have to be restored or committed."""
        every = [
            self.fallback or {},
            self.set_aside,
            *(version.entries for version in self.versions),
        ]
        return {entry.blob for entries in every for entry in entries.values()}


_decoder = MsgpackDecoder(Ledger)


def load(run: RunDirectory) -> Ledger:
    """Load the working directory's snapshot record from disk.

    Returns an empty record if the file is missing or undecodable, or was written before a reboot, in another copy of
    the data directory, or in an earlier format.
    """
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    home = f"{boot} {run.lock.stat().st_ctime_ns} 2"  # earlier versions wrote other fields
    try:
        ledger = _decoder.decode(run.ledger.read_bytes())
    except (FileNotFoundError, *UNDECODABLE):
        return Ledger(home=home)
    return ledger if ledger.home == home else Ledger(home=home)


def store(run: RunDirectory, ledger: Ledger) -> None:
    """Write the working directory's snapshot record to disk atomically, without fsync."""
    data, following = msgspec.msgpack.encode(ledger), run.ledger.with_suffix(".next")
    with replacing(run.ledger, following), following.open("wb") as file:
        # Without preallocation, ext4 flushes the contents before the rename.
        os.posix_fallocate(file.fileno(), 0, len(data))
        file.write(data)
