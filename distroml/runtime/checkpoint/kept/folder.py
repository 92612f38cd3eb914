"""Reading, writing and deleting the states in a state directory, which is a folder or a bucket."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

from distroml.errors import CorruptCheckpoint, StoreError
from distroml.runtime.checkpoint.kept import format
from distroml.runtime.checkpoint.kept.format import PACKS, STATES, Header, State, StateName
from distroml.runtime.checkpoint.kept.ledger import Ledger
from distroml.runtime.storage.stores.file import FileStore
from distroml.runtime.storage.stores.interface import Buffer, MissingFile, StagingStore, exists
from distroml.runtime.storage.stores.opening import open_place

THREADS: Final = 4
"""The number of files that one process reads or writes at a time."""
CHUNK_BYTES: Final = 8 * 2**20
"""The size of one write. The disk works on it while the next is copied."""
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

    def open(self, state: State, rank: int) -> RankFile:
        """Read the header of a rank's file, or raise one of ``DAMAGE``."""
        path, begin = format.rank_path(state.name, rank, state.rank_count), format.PREAMBLE.size
        preamble = self.store.read(path, 0, begin)
        size_bytes = min(format.header_bytes(path, preamble), self.store.size(path))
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

        def create(path: str) -> None:
            self._create(path, sum(map(len, files[path])), files[path], check)

        in_parallel(create, list(files))

    def copy_from(
        self, source: StateFolder, paths: Sequence[str], check: Callable[[], None]
    ) -> None:
        """Do as ``create`` does, with files of another directory."""

        def copy(path: str) -> None:
            size_bytes = source.store.size(path)
            offsets = range(0, size_bytes, CHUNK_BYTES)
            parts = (source.store.read(path, offset, CHUNK_BYTES) for offset in offsets)
            self._create(path, size_bytes, parts, check)

        in_parallel(copy, paths)

    def prune(self) -> None:
        """Delete the superseded states that are not pinned, and the packs that only they or unfinished writes have used."""
        states = self.states()
        if newest := next((state for state in states if not state.missing), None):
            self._delete(states, format.superseded(states), newest.name)

    def remove(self, state: State) -> None:
        """Delete one state unless it is pinned, and the packs that no other uses."""
        self._delete(self.states(), [state], state.name)

    def discard_packs(self, name: StateName) -> None:
        """Free the space of a state that could not be written, except for what other hosts' rank files use."""
        self._delete_unused([state for state in self.states() if state.name == name], name.__eq__)

    def _delete(self, states: list[State], unwanted: list[State], last: StateName) -> None:
        """Delete some of the states, and the unused packs that were written for ``last`` or before it."""
        pins, staying = self.ledger.pins(), list(states)
        for state in (state for state in unwanted if state.name not in pins):
            with self.ledger.dooming(state.name) as may_go:
                if may_go:
                    self.store.delete(f"{STATES}/{state.name}")
                    self._packs.pop(state.name, None)
                    staying = [other for other in staying if other.name != state.name]
        self._delete_unused(staying, lambda name: name <= last, pins)

    def _delete_unused(
        self,
        states: list[State],
        may_go: Callable[[StateName], bool],
        pins: Collection[StateName] = (),
    ) -> None:
        used = {path for state in states for path in self._packs_of(state)}
        # Rank files that have yet to arrive may name any pack that is not newer than they are.
        awaited = max((name for name in pins if name not in self._packs), default=None)
        packs: dict[StateName, list[str]] = {}
        for path in self.store.list(PACKS):
            name = format.first_user_of(path)
            if name and may_go(name) and (awaited is None or name > awaited):
                packs.setdefault(name, []).append(path)
        for name, paths in packs.items():
            unused = [path for path in paths if path not in used]
            for path in [f"{PACKS}/{name}"] if unused == paths else unused:
                self.store.delete(path)

    def _packs_of(self, state: State) -> set[str]:
        if state.name in self._packs:
            return self._packs[state.name]
        ranks = sorted(set(range(state.rank_count)) - set(state.missing))
        found = in_parallel(partial(self._packs_of_rank, state), ranks)
        packs = {path for paths in found for path in paths or ()}
        if not state.missing and None not in found:
            self._packs[state.name] = packs
        return packs

    def _packs_of_rank(self, state: State, rank: int) -> list[str] | None:
        with suppress(*DAMAGE):  # nothing can be loaded through such a file
            return [pack.path for pack in self.open(state, rank).header.packs]
        return None

    def _create(
        self, path: str, size_bytes: int, parts: Iterable[Buffer], check: Callable[[], None]
    ) -> None:
        store = self.store
        if exists(store, path):
            return
        check()
        if isinstance(store, StagingStore):
            with store.stage(path, size_bytes) as staged:
                offset = 0
                for part in (memoryview(buffer) for buffer in parts):
                    for begin in range(0, len(part), CHUNK_BYTES):
                        staged.write(offset + begin, part[begin : begin + CHUNK_BYTES])
                    offset += len(part)
                staged.sync()
                check()
                if not staged.publish():
                    return
        else:
            copy = b"".join(parts)
            check()
            if not store.put_if_absent(path, [copy]).created:
                return
        if (found_bytes := store.size(path)) != size_bytes:
            store.delete(path)
            raise StoreError(f"{path} has {found_bytes:,} bytes instead of {size_bytes:,}.")


def folder_at(given: str) -> StateFolder:
    """Open the state directory that a user has named, or raise ``StoreError`` for a bad URL."""
    return StateFolder(given if "://" in given else os.path.abspath(os.path.expanduser(given)))


def in_parallel(work: Callable[[T], R], items: Sequence[T]) -> list[R]:
    """Return the results of ``work`` for some files, of which it gets ``THREADS`` at a time."""
    with ThreadPoolExecutor(THREADS, "distroml-state") as threads:
        return list(threads.map(work, items))
