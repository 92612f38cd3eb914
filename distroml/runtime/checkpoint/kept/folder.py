"""Reading, writing and deleting the states in a state directory, which is a folder or a bucket."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, TypeVar

from distroml.errors import CorruptCheckpoint, StoreError
from distroml.runtime.checkpoint.kept import format
from distroml.runtime.checkpoint.kept.format import PACKS, STATES, Header, State, StateName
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


class StateFolder:
    """The states at ``place``, a path or a URL. Each method raises ``StoreError`` if the store fails."""

    def __init__(self, place: str) -> None:
        self.place, self.store = place, open_place(place)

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
            path, offset = file.path, file.blobs_at + blob.offset
            if blob.pack is not None:
                path, offset = file.header.packs[blob.pack].path, blob.offset
            if self.store.read_into(path, targets[blob.digest], offset) != blob.size_bytes:
                raise CorruptCheckpoint(f"{path} is too short.")

        _in_parallel(read, [blob for blob in file.header.blobs if blob.digest in targets])

    def create(self, files: Mapping[str, Sequence[Buffer]], check: Callable[[], None]) -> None:
        """Durably create the files that do not exist yet, in about their order.

        Args:
            check: is called before each file is written, and again before it gets its name. It may raise.
        """
        _in_parallel(lambda path: self._create(path, files[path], check), list(files))

    def prune(self) -> None:
        """Delete the superseded states, and the packs that only they or unfinished writes have used."""
        states = self.states()
        if (newest := next((state for state in states if not state.missing), None)) is None:
            return
        for state in (superseded := format.superseded(states)):
            self.store.delete(f"{STATES}/{state.name}")
        staying = [state for state in states if state not in superseded]
        self._delete_unused(staying, lambda name: name <= newest.name)

    def discard_packs(self, name: StateName) -> None:
        """Free the space of a state that could not be written, except for what other hosts' rank files use."""
        self._delete_unused([state for state in self.states() if state.name == name], name.__eq__)

    def _delete_unused(self, states: list[State], may_go: Callable[[StateName], bool]) -> None:
        used = {path for state in states for path in self._packs_of(state)}
        packs: dict[StateName, list[str]] = {}
        for path in self.store.list(PACKS):
            if (name := format.first_user_of(path)) and may_go(name):
                packs.setdefault(name, []).append(path)
        for name, paths in packs.items():
            unused = [path for path in paths if path not in used]
            for path in [f"{PACKS}/{name}"] if unused == paths else unused:
                self.store.delete(path)

    def _packs_of(self, state: State) -> Iterable[str]:
        ranks = sorted(set(range(state.rank_count)) - set(state.missing))
        for packs in _in_parallel(partial(self._packs_of_rank, state), ranks):
            yield from packs

    def _packs_of_rank(self, state: State, rank: int) -> list[str]:
        with suppress(*DAMAGE):  # nothing can be loaded through such a file
            return [pack.path for pack in self.open(state, rank).header.packs]
        return []

    def _create(self, path: str, parts: Sequence[Buffer], check: Callable[[], None]) -> None:
        store, size_bytes = self.store, sum(map(len, parts))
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


def _in_parallel(work: Callable[[T], R], items: Sequence[T]) -> list[R]:
    with ThreadPoolExecutor(THREADS, "distroml-state") as threads:
        return list(threads.map(work, items))
