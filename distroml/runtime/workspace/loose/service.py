"""Reconciles the log's records of a node's loose files with its disks, and copies or deletes them on request.

Each round proposes only the difference between the two, so an idle node writes nothing and a restarted node needs no
saved state.
"""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
import time
from collections.abc import Awaitable, Callable, Set
from pathlib import Path

import msgspec

from distroml.common.text.printable import printable
from distroml.common.wakeups import pause
from distroml.consensus.state import ClusterState
from distroml.errors import DistroMLError
from distroml.model.commands import MAX_ENTRY_BYTES, AnyCommand
from distroml.model.commands.loose_files import RecordLooseCopy, RecordLooseFiles
from distroml.model.levels import Feature
from distroml.model.nodes.loose_files import MAX_RECORDS, DiskSearch, LooseFiles
from distroml.runtime.workspace.loose import places
from distroml.runtime.workspace.loose.contents import Measured, measure
from distroml.runtime.workspace.loose.handover import Handover, is_due
from distroml.runtime.workspace.loose.places import LooseDirectory
from distroml.runtime.workspace.workdir.layout import remove

ROUND_S = 2.0
PAUSE_PARTS, MAX_PAUSE_S = 50.0, 20.0
"""The minimum ratio of a pause to the CPU time of the previous search, and the longest pause."""
THOROUGH_S = 300.0
"""How often the store is listed and all files are measured again. Other rounds measure only new directories of runs."""
COPYING_S = 10.0
"""Time after which a round starts no more copies."""
RETRY_S = 60.0
"""How long a failed copy waits for its next attempt."""
GONE_PER_ENTRY = 500
MAX_PROBLEM_CHARACTERS = 300

_log = logging.getLogger(__name__)


class LooseFilesService:
    """The per-node background service that records, replicates and deletes loose files.

    Args:
        current: returns whether ``state`` includes everything acknowledged before this node started.
        confirm: waits until ``state`` includes everything acknowledged before the call.
        keep_unlisted: waits until the files that a restored cluster does not list have been moved to ``unlisted``.
        busy: returns the ids of the runs that have workers on this node.
    """

    def __init__(
        self,
        node: str,
        *,
        data_dir: Path,
        runs_dir: Path,
        store_dir: Path,
        handover: Handover,
        state: Callable[[], ClusterState],
        current: Callable[[], bool],
        confirm: Callable[[], Awaitable[object]],
        keep_unlisted: Callable[[], Awaitable[object]],
        busy: Callable[[], Set[str]],
        propose: Callable[[AnyCommand], Awaitable[object]],
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._node, self._handover = node, handover
        self._data_dir, self._runs_dir, self._store_dir = data_dir, runs_dir, store_dir
        self._state, self._current, self._confirm = state, current, confirm
        self._keep_unlisted, self._busy, self._propose = keep_unlisted, busy, propose
        self._monotonic = monotonic
        self._thorough_due_s = -math.inf
        self._took_s = 0.0
        self._stored: list[LooseDirectory] = []
        """The directories in the store that had no owner when it was last listed."""
        self._measured: dict[LooseDirectory, Measured | None] = {}
        self._retry_s: dict[str, float] = {}
        self.search = DiskSearch()
        """The outcome of the last disk search, which is included in the node's reports."""

    async def run(self) -> None:
        """Run rounds until cancelled."""
        while True:
            await pause(min(MAX_PAUSE_S, max(ROUND_S, PAUSE_PARTS * self._took_s)))
            try:
                await self.round()
            except DistroMLError as error:
                _log.debug("loose files are not recorded for now: %s", error)
            except Exception:  # one failed round must not end the node
                _log.exception("loose files could not be recorded")

    async def round(self) -> None:
        """Search the disks for loose files once, record changes, and perform the pending deletions and copies."""
        if not self._current() or self._node not in self._state().nodes:
            return
        await self._keep_unlisted()
        busy = self._busy()
        drained_at = self._drained_at(busy)
        if drained_at != self.search.drained_at or self._discarded(busy):
            self._thorough_due_s = -math.inf
        try:
            found = await self._find(busy)
            if any(self._difference(found, busy)) or self._discarded(busy):
                self.search = DiskSearch()
                # To a node that lags, the checkpoints of a new job look as if they had no owner.
                await self._confirm()
                found = await self._find(busy)
                await self._delete_discarded(found)
                await self._record(*self._difference(found, busy))
        except OSError as error:
            self.search = DiskSearch(problem=_described(error))
            return
        problem = self._why_unrecorded(found)
        # Keep the old index while nothing changes, so that a slightly lagging reader can catch up with it.
        if (drained_at, problem) != (self.search.drained_at, self.search.problem):
            index = self._state().index
            self.search = DiskSearch(drained_at=drained_at, index=index, problem=problem)
        await self._copy_due(found)

    def _drained_at(self, busy: Set[str]) -> float | None:
        """Return the time at which this node was drained, or None unless it is drained and idle."""
        state = self._state()
        node = state.nodes.get(self._node)
        if node is None or not node.drained or busy or self._node in state.slots_used():
            return None
        return node.changed_at

    def _records(self, busy: Set[str]) -> dict[str, LooseFiles]:
        """Return this node's loose file records, except those of runs that currently have workers here."""
        return {
            name: record
            for name, record in self._state().loose.items()
            if record.node == self._node and record.directory.name not in busy
        }

    def _discarded(self, busy: Set[str]) -> list[str]:
        return [name for name, record in self._records(busy).items() if record.discarded]

    async def _find(self, busy: Set[str]) -> dict[str, Measured]:
        thorough = self._monotonic() >= self._thorough_due_s
        await asyncio.to_thread(self._search, self._state(), busy, thorough=thorough)
        if thorough:
            self._thorough_due_s = self._monotonic() + THOROUGH_S
        return {entry.loose_id: entry for entry in self._measured.values() if entry}

    def _search(self, state: ClusterState, busy: Set[str], *, thorough: bool) -> None:
        began_s = time.thread_time()
        stored = places.in_store(self._store_dir) if thorough else self._stored
        self._stored = places.unowned(stored, state)
        known = {} if thorough else self._measured
        self._measured = {
            place: known[place] if place in known else measure(self._node, place)
            for place in (
                *places.of_runs(self._runs_dir, state, busy),
                *places.kept_by_restores(self._data_dir, self._store_dir),
                *self._stored,
            )
        }
        self._took_s = time.thread_time() - began_s

    def _difference(
        self, found: dict[str, Measured], busy: Set[str]
    ) -> tuple[list[Measured], list[str]]:
        """Return the unrecorded directories that fit in the log, and the ids of records whose files are gone."""
        state, records = self._state(), self._records(busy)
        if state.level < Feature.LOOSE_FILES:
            return [], []
        new = [entry for name, entry in found.items() if name not in state.loose]
        room = MAX_RECORDS - len(state.loose)
        # A directory that has changed keeps its old record until the new one fits.
        waiting = {entry.directory.path for entry in new[room:]}
        return new[:room], [
            name
            for name, record in records.items()
            if name not in found and not record.tree and record.directory.path not in waiting
        ]

    async def _record(self, new: list[Measured], gone: list[str]) -> None:
        """Propose new records and then removals, so that a changed directory always has a record."""
        sizes = (len(msgspec.msgpack.encode({entry.loose_id: entry.directory})) for entry in new)
        per_entry = MAX_ENTRY_BYTES // 2 // max(sizes, default=1)
        for start in range(0, len(new), per_entry):
            batch = {entry.loose_id: entry.directory for entry in new[start : start + per_entry]}
            await self._propose(RecordLooseFiles(node=self._node, found=batch))
        for start in range(0, len(gone), GONE_PER_ENTRY):
            names = tuple(gone[start : start + GONE_PER_ENTRY])
            await self._propose(RecordLooseFiles(node=self._node, gone=names))

    def _why_unrecorded(self, found: dict[str, Measured]) -> str:
        state = self._state()
        first = next((entry for name, entry in found.items() if name not in state.loose), None)
        if first is None:
            return ""
        if state.level < Feature.LOOSE_FILES:
            return f"{first.directory.path} waits for 'distroml upgrade finish'"
        return f"{first.directory.path} is not among the log's records, which are limited to {MAX_RECORDS:,}"

    async def _delete_discarded(self, found: dict[str, Measured]) -> None:
        """Delete the loose files that were discarded. Files changed since then have a new id and are kept."""
        for name in found.keys() & self._discarded(frozenset()):
            place = found[name].place
            is_same = await asyncio.to_thread(measure, self._node, place) == found[name]
            if not is_same or place.root.name in self._busy():
                continue
            if place.names is None:
                await asyncio.to_thread(remove, place.root)
            else:
                # Rename atomically, since the job may restart here. The agent deletes directories that belong to no
                # run.
                place.root.rename(place.root.with_name(f"discarded-{secrets.token_hex(8)}"))
            _log.info("%s is deleted as asked", place.root)
            del found[name], self._measured[place]

    async def _copy_due(self, found: dict[str, Measured]) -> None:
        now_s = self._monotonic()
        self._retry_s = {name: at_s for name, at_s in self._retry_s.items() if at_s > now_s}
        for name, measured in found.items():
            state = self._state()
            if self._monotonic() - now_s > COPYING_S or self._node not in state.nodes:
                return
            record = state.loose.get(name)
            if (
                record
                and is_due(state, record)
                and (record.copy_requested or name not in self._retry_s)
            ):
                await self._copy(measured, record)

    async def _copy(self, measured: Measured, record: LooseFiles) -> None:
        name, path = measured.loose_id, measured.directory.path
        try:
            tree = await self._handover.copy(measured, requested=record.copy_requested)
        except (DistroMLError, OSError) as error:
            self._retry_s[name] = self._monotonic() + RETRY_S
            del self._measured[measured.place]  # it may have changed
            if (problem := _described(error)) != record.problem:
                _log.warning("%s is on this node only, and cannot be copied: %s", path, problem)
                await self._propose(RecordLooseCopy(name=name, problem=problem))
        else:
            await self._propose(RecordLooseCopy(name=name, tree=tree))
            _log.info("%s is copied as %s", path, name)


def _described(error: Exception) -> str:
    return printable(str(error)[:MAX_PROBLEM_CHARACTERS]).rstrip(".")
