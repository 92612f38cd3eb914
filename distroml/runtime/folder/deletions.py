"""Decides when a script's deletion of a file is final. It may delete its last save before the next
is complete on all nodes."""

from __future__ import annotations

from collections.abc import Collection

from distroml.model import KeptFolder
from distroml.runtime.folder.ledger import Ledger
from distroml.runtime.folder.names import Numbered, checkpoint_of, is_save, numbered, shape_of
from distroml.runtime.folder.saves import QUIET_S
from distroml.runtime.folder.union import Entries

MAX_AHEAD = 16
"""Deleted checkpoint directories of a series that a node holds on to for one that lags behind."""


class Deletions:
    """Remembers since when files are gone."""

    def __init__(self) -> None:
        self._gone_s: dict[str, float] = {}

    def final(self, entries: Entries, gone: set[str], now_s: float, *, saving: bool) -> set[str]:
        """The deleted files that no restart on this node will miss: they were replaced or moved, or
        nothing has followed."""
        self._gone_s = {path: self._gone_s.get(path, now_s) for path in gone}
        if not gone:
            return gone
        present = sorted(
            (entries[path] for path in entries.keys() - gone), key=lambda entry: entry.modified_ns
        )
        newest = {shape_of(entry.path): entry.modified_ns for entry in present}
        moved = {(entry.blob, entry.modified_ns) for entry in present}
        return {
            path
            for path, gone_s in self._gone_s.items()
            if not is_save(path)
            or newest.get(shape_of(path), 0) > entries[path].modified_ns
            or (entries[path].blob, entries[path].modified_ns) in moved
            or (not saving and now_s - gone_s >= QUIET_S)
        }


def still_needed(gone: Collection[str], ledger: Ledger, committed: KeptFolder | None) -> set[str]:
    """The deleted files in checkpoint directories that may be the newest one that all nodes have
    committed."""
    if ledger.node_count == 1:
        return set()
    parts = committed.parts if committed and committed.since == ledger.since else ()
    deleted = sorted(filter(None, {checkpoint_of(path) for path in gone}))
    needed: set[Numbered] = set()
    left = filter(None, map(checkpoint_of, ledger.entries.keys() - gone)) if deleted else ()
    for series in {one.series for one in left}:
        newest = [
            _of(series, part.newest) for part in parts if _of(series, part.newest + part.unfinished)
        ]
        is_known = newest and all(newest) and not _of(series, ledger.sharded)
        later = [
            one
            for one in deleted
            if one.series == series and (not is_known or [one] >= min(newest))
        ]
        needed.update(later[:1], later[-MAX_AHEAD:])
    return {path for path in gone if checkpoint_of(path) in needed}


def _of(series: str, directories: Collection[str]) -> list[Numbered]:
    return [one for one in map(numbered, directories) if one and one.series == series]
