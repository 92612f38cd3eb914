"""Reading, writing and deleting the states in a state directory, which is a folder or a bucket."""

from __future__ import annotations

import os
import random
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

from distroml.errors import CorruptCheckpoint, StoreError
from distroml.runtime.checkpoint.kept import format
from distroml.runtime.checkpoint.kept.format import PACKS, STATES, WRITERS, Header, State, StateName
from distroml.runtime.checkpoint.kept.ledger import Ledger
from distroml.runtime.storage.stores.file import FileStore
from distroml.runtime.storage.stores.interface import (
    Buffer,
    CheckpointStore,
    MissingFile,
    StagingStore,
    WriteAgain,
    exists,
)
from distroml.runtime.storage.stores.opening import open_place
from distroml.runtime.storage.stores.retrying import NAME_PAUSE_S, pause_s

THREADS: Final = 4
"""The number of files that one process reads or writes at a time."""
CHUNK_BYTES: Final = 8 * 2**20
"""The size of one write. The disk works on it while the next is copied."""
MAX_HEADER_BYTES: Final = 16 * 2**20
"""The size up to which a header is read without asking whether its file is that large."""
DAMAGE: Final = (CorruptCheckpoint, MissingFile)
"""The errors that blame a state, and not the store."""

T = TypeVar("T")
R = TypeVar("R")


class RankFile(NamedTuple):
    """An opened rank file."""

    path: str
    header: Header
    blobs_at: int
    """The offset of the blobs that follow the header."""

    def path_of(self, blob: format.Blob) -> str:
        return self.path if blob.pack is None else self.header.packs[blob.pack].path


class StateFolder:
    """The states at ``place``, a path or a URL. Each method raises ``StoreError`` if the store fails."""

    def __init__(self, place: str) -> None:
        self.place, self.store = place, open_place(place)
        self.ledger = Ledger(self.store)
        self._packs: dict[StateName, set[str]] = {}
        """The packs of the whole states that stay, since there may be many, and every save prunes."""

    @property
    def root(self) -> Path | None:
        """The folder, or None for a bucket."""
        return self.store.root if isinstance(self.store, FileStore) else None

    def states(self) -> list[State]:
        """Return all states, newest first."""
        return format.states_in(self.store.list(STATES))

    def whole_states(self) -> list[State]:
        """Return the states that have a file of each rank, newest first."""
        return [state for state in self.states() if not state.missing]

    def missing_from(self, state: State) -> list[int]:
        """Return the ranks whose files one state lacks now."""
        found = format.states_in(self.store.list(f"{STATES}/{state.name}"))
        fitting = (now.missing for now in found if now.rank_count == state.rank_count)
        return next(fitting, list(range(state.rank_count)))

    def has_rank(self, state: State, rank: int) -> bool:
        return exists(self.store, format.rank_path(state.name, rank, state.rank_count))

    def open(self, state: State, rank: int) -> RankFile:
        """Read the header of a rank's file, or raise one of ``DAMAGE``."""
        path, begin = format.rank_path(state.name, rank, state.rank_count), format.PREAMBLE.size
        preamble = self.store.read(path, 0, begin)
        if (size_bytes := format.header_bytes(path, preamble)) > MAX_HEADER_BYTES:
            size_bytes = min(size_bytes, self.store.size(path))
        header = format.decode(path, preamble, self.store.read(path, begin, size_bytes))
        return RankFile(path, header, begin + size_bytes)

    def read_into(self, file: RankFile, targets: Mapping[bytes, memoryview]) -> None:
        """Fill a buffer for each of some digests, or raise one of ``DAMAGE``. The caller must verify the digests."""

        def read(blob: format.Blob) -> None:
            path, offset = file.path_of(blob), blob.offset + file.blobs_at * (blob.pack is None)
            if self.store.read_into(path, targets[blob.digest], offset) != blob.size_bytes:
                raise CorruptCheckpoint(f"{path} is too short.")

        in_parallel(read, [blob for blob in file.header.blobs if blob.digest in targets])

    def create(self, files: Mapping[str, Sequence[Buffer]], check: Callable[[], None]) -> None:
        """Durably create the files that do not exist yet, in about their order.

        Args:
            check: is called before each file is written, and again before it gets its name. It may raise.
        """
        in_parallel(lambda path: self.create_one(path, files[path], check), list(files))

    def create_one(self, path: str, parts: Sequence[Buffer], check: Callable[[], None]) -> None:
        """Do as ``create`` does, with one file."""
        self._create(path, sum(map(len, parts)), lambda: parts, check)

    def copy_from(
        self, source: StateFolder, paths: Sequence[str], check: Callable[[], None]
    ) -> None:
        """Do as ``create`` does, with files of another directory."""

        def copy(path: str) -> None:
            size_bytes = source.store.size(path)
            offsets = range(0, size_bytes, CHUNK_BYTES)
            read = partial(source.store.read, path, length=CHUNK_BYTES)
            self._create(path, size_bytes, lambda: map(read, offsets), check)

        in_parallel(copy, paths)

    def prune(self, check: Callable[[], None] = lambda: None) -> None:
        """Delete the superseded states that are not pinned, and the packs that only they or unfinished writes have used.

        Args:
            check: is called between what is read and each deletion that follows from it. It raises if another host may
                have deleted something meanwhile.
        """
        states = self.states()
        self._packs = {state.name: self._packs[state.name] for state in states if state.name in self._packs}  # fmt: skip
        if newest := next((state for state in states if not state.missing), None):
            check()
            with suppress(StoreError):  # a late host may be adding to them
                self.store.delete(WRITERS)
            self._delete(states, format.superseded(states), newest.name, check)

    def remove(self, state: State) -> None:
        """Delete one state unless it is pinned, and the packs that no other uses."""
        self._delete(self.states(), [state], state.name, lambda: None)

    def discard_packs(self, name: StateName) -> None:
        """Free the space of a state that could not be written, except for what other hosts' rank files use."""
        begun = [state for state in self.states() if state.name == name]
        self._delete_unused(begun, name.__eq__, lambda: None)

    def _delete(
        self, states: list[State], unwanted: list[State], last: StateName, check: Callable[[], None]
    ) -> None:
        """Delete some of the states, and the unused packs that were written for ``last`` or before it."""
        pins, staying = self.ledger.pins(), list(states)
        for state in (state for state in unwanted if state.name not in pins):
            check()
            with self.ledger.dooming(state.name) as may_go:
                if may_go:
                    self.store.delete(f"{STATES}/{state.name}")
                    self._packs.pop(state.name, None)
                    staying = [other for other in staying if other.name != state.name]
        self._delete_unused(staying, lambda name: name <= last, check, pins)

    def _delete_unused(
        self,
        states: list[State],
        may_go: Callable[[StateName], bool],
        check: Callable[[], None],
        pins: Collection[StateName] = (),
    ) -> None:
        try:
            used = {path for state in states for path in self._packs_of(state)}
        except MissingFile:
            return  # states that were not listed may have replaced this one, and use its packs
        # Rank files that have yet to arrive may name any pack that is not newer than they are.
        awaited = max((name for name in pins if name not in self._packs), default=None)
        packs: dict[StateName, list[str]] = {}
        for path in self.store.list(PACKS):
            name = format.first_user_of(path)
            if name and may_go(name) and (awaited is None or name > awaited):
                packs.setdefault(name, []).append(path)
        for name, paths in packs.items():
            if unused := [path for path in paths if path not in used]:
                check()
                in_parallel(self.store.delete, [f"{PACKS}/{name}"] if unused == paths else unused)

    def _packs_of(self, state: State) -> set[str]:
        if state.name in self._packs:
            return self._packs[state.name]
        packs = set[str]()

        def add(rank: int) -> bool:
            with suppress(CorruptCheckpoint):  # nothing can be loaded through such a file
                packs.update([pack.path for pack in self.open(state, rank).header.packs])
                return True
            return False

        ranks = sorted(set(range(state.rank_count)) - set(state.missing))
        if all(in_parallel(add, ranks)) and not state.missing:
            self._packs[state.name] = packs
        return packs

    def _create(
        self,
        path: str,
        size_bytes: int,
        parts: Callable[[], Iterable[Buffer]],
        check: Callable[[], None],
    ) -> None:
        for attempt in count(1):
            try:
                if exists(self.store, path) or not _write(self.store, path, size_bytes, parts(), check):  # fmt: skip
                    return
                break
            except WriteAgain:  # after a conflict, the other writer's file mostly appears
                wait_s = pause_s(attempt, 0.0, NAME_PAUSE_S, random.SystemRandom().random())
                if wait_s is None:
                    raise
                time.sleep(wait_s)
        if (found_bytes := self.store.size(path)) != size_bytes:
            self.store.delete(path)
            raise StoreError(f"{path} has {found_bytes:,} bytes instead of {size_bytes:,}.")


def _write(
    store: CheckpointStore,
    path: str,
    size_bytes: int,
    parts: Iterable[Buffer],
    check: Callable[[], None],
) -> bool:
    """Write a file, and return False if another writer has been faster."""
    check()
    if not isinstance(store, StagingStore):
        copy = b"".join(parts)
        check()
        return store.put_if_absent(path, [copy]).created
    with store.stage(path, size_bytes) as staged:
        offset = 0
        for part in (memoryview(buffer) for buffer in parts):
            for begin in range(0, len(part), CHUNK_BYTES):
                staged.write(offset + begin, part[begin : begin + CHUNK_BYTES])
            offset += len(part)
        staged.sync()
        check()
        return staged.publish()


def folder_at(given: str) -> StateFolder:
    """Open the state directory that a user has named, or raise ``StoreError`` for a bad URL."""
    return StateFolder(given if "://" in given else os.path.abspath(os.path.expanduser(given)))


def in_parallel(work: Callable[[T], R], items: Sequence[T]) -> list[R]:
    """Return the results of ``work`` for some files, of which it gets ``THREADS`` at a time."""
    with ThreadPoolExecutor(THREADS, "distroml-state") as threads:
        return list(threads.map(work, items))
