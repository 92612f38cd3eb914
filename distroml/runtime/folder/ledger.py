"""What a node knows of a working directory. It is on disk, so that any worker goes on where another one died.

Neither it nor the files that it describes are synced. So it counts only until the machine restarts, and not in a copy of the data
directory; then the node begins with what was committed.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Collection
from pathlib import Path

import msgspec
from msgspec import Struct

from distroml.errors import UNDECODABLE
from distroml.runtime.folder import names
from distroml.runtime.folder.layout import RunDirectory
from distroml.runtime.folder.saves import Stamps
from distroml.runtime.folder.union import Entries

MAX_FILES = 50_000
"""Limit on the files that one node keeps per run. The last tenth is for checkpoints, so that an
unpacked dataset does not crowd them out."""


class Ledger(Struct, kw_only=True):
    """Changed only while holding the directory's lock."""

    home: str
    generation: int = 0
    """The generation whose scripts work in the directory."""
    scripts: int = 0
    """Number of those scripts; 0 once the files that they left have been assessed."""
    saved: bool = False
    """Whether they found something to resume from."""
    since: int = 0
    """This and the next two are as in ``KeptFolder`` and its part."""
    node_count: int = 1
    node_rank: int = 0
    base: Entries = {}
    """What all nodes began with."""
    entries: Entries = {}
    """The last whole version of each file that scripts wrote."""
    settled: Stamps = {}
    """The files on disk that are those versions, or shipped code."""
    closed: Stamps = {}
    """Newer versions that a script has finished."""
    renamed: Stamps = {}
    """Those that came with a whole directory."""
    opened: set[str] = set()
    """Files that were being written when they were last seen."""
    unkept: Stamps = {}
    """Whole versions for which there was no room."""
    logs: set[str] = set()
    """Files that turned out to be logs."""
    presumed: set[str] = set()
    """Groups that count as whole although no earlier save says what belongs in them."""
    deleted: tuple[str, ...] = ()
    unfinished: tuple[str, ...] = ()
    sharded: dict[str, float] = {}
    """These three are as in ``FolderPart``; ``sharded`` also has each entry's expiry (monotonic
    seconds)."""
    series_began_s: dict[str, float] = {}

    def is_log(self, path: str) -> bool:
        return names.is_log(path) or path in self.logs

    def has_room(self, paths: Collection[str]) -> bool:
        new = sum(path not in self.entries for path in paths)
        return not new or len(self.entries) + new <= _limit(paths)

    def check_room(self, paths: Collection[str]) -> None:
        """Raise ``OSError`` if these would be too many entries."""
        if not self.has_room(paths):
            raise OSError(errno.EDQUOT, f"the job has more than {_limit(paths):,} files")


def _limit(paths: Collection[str]) -> int:
    return MAX_FILES if any(map(names.is_state, paths)) else MAX_FILES * 9 // 10


_decoder = msgspec.msgpack.Decoder(Ledger)


def load(run: RunDirectory) -> Ledger:
    """Load the ledger; an empty one if there is no valid one."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    home = f"{boot} {run.lock.stat().st_ctime_ns}"
    try:
        ledger = _decoder.decode(run.ledger.read_bytes())
    except (FileNotFoundError, *UNDECODABLE):
        return Ledger(home=home)
    return ledger if ledger.home == home else Ledger(home=home)


def store(run: RunDirectory, data: bytes) -> None:
    """Atomically replace the ledger with an encoded one."""
    following = run.ledger.with_suffix(".next")
    with following.open("wb") as file:
        # Or else ext4 writes the contents out before it renames.
        os.posix_fallocate(file.fileno(), 0, len(data))
        file.write(data)
    following.replace(run.ledger)
