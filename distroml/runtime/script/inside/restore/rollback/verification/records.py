"""The digests that belong to a snapshot, in files on the rank's node and on its buddy's.

A record is a file to which each entry is appended when it comes to exist, so a kill at any moment leaves a valid one.
"""

from __future__ import annotations

import contextlib
import os
import queue
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, Literal, NamedTuple

import msgspec

from distroml.common.decoders import decode_msgpack
from distroml.errors import UNDECODABLE
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.restore.rollback.network.peers import Network, Peers, union
from distroml.runtime.script.inside.restore.rollback.plans import Attempt, RankInfo

MAX_UNSENT: Final = 1024
"""The most entries that wait for a buddy. Later ones stay on this node."""
_CHANNEL: Final = "digests"
_SUFFIX: Final = ".digests"
_SIZE_BYTES: Final = 4

Kind = Literal["before", "round", "after", "weights"]


class Subject(NamedTuple):
    """What was digested: a batch before or after the snapshot, a loop's next number, or the weights after the next step."""

    kind: Kind
    source: str
    number: int
    """The number of the batch in its pass, or of the step."""


Record = dict[Subject, list[bytes]]


class _Addition(NamedTuple):
    snapshot: Attempt
    oldest: Attempt
    """The oldest snapshot from which a restart may still resume."""
    entries: bytes


class Records:
    """One rank's records, and its copies of those of the ranks whose buddy it is. No call waits for a buddy.

    A record that cannot be written or sent is lost, and nothing else.
    """

    def __init__(self, directory: Path, rank_info: RankInfo, network: Network) -> None:
        self._directory, self._rank, self._network = directory, rank_info.rank, network
        self._written: dict[int, set[Attempt]] = {}
        self._oldest: Attempt | None = None
        self.is_closed = False
        self._writing = threading.Lock()
        self._unsent: queue.Queue[bytes] | None = None
        for rank, buddy in enumerate(rank_info.buddies):
            if rank_info.domains[rank] == rank_info.domains[buddy]:
                continue
            if rank == rank_info.rank:
                self._unsent = queue.Queue(MAX_UNSENT)
                _start(self._send, buddy)
            elif buddy == rank_info.rank:
                _start(self._receive, rank)

    def recover(self, snapshot: Attempt | None, peers: Peers) -> Record | None:
        """Return this rank's record for a snapshot from any node, or None if none has it. Delete those of all others.

        All ranks call it, with the same ``snapshot``.
        """
        is_first = self._rank == self._network.team[0]
        for path in self._directory.glob(f"*{_SUFFIX}") if is_first else ():
            if snapshot is None or not path.name.endswith(_ending(snapshot)):
                _remove(path)
        if snapshot is None:
            return None
        data = self._read(self._rank, snapshot)
        if lacking := peers.agree({self._rank} if data is None else set(), union):
            found = {rank: self._read(rank, snapshot) for rank in lacking} if is_first else {}
            copy = peers.ask(
                {rank: held for rank, held in found.items() if held is not None}, _longest
            )
            data = copy if data is None else data
        return None if data is None else decoded(data)

    def begin(self, snapshot: Attempt, oldest: Attempt) -> None:
        """Begin an empty record, and delete those from before ``oldest``."""
        self._oldest = oldest
        self.add(snapshot, {})

    def add(self, snapshot: Attempt, entries: Record) -> None:
        """Add to the record of a snapshot. Any thread may call it."""
        if self.is_closed:
            return
        addition = _Addition(snapshot, self._oldest or snapshot, encoded(entries))
        self._write(self._rank, addition)
        if self._unsent is not None:
            with contextlib.suppress(queue.Full):
                self._unsent.put_nowait(msgspec.msgpack.encode(addition))

    def _path(self, rank: int, snapshot: Attempt) -> Path:
        return self._directory / f"{rank}{_ending(snapshot)}"

    def _read(self, rank: int, snapshot: Attempt) -> bytes | None:
        try:
            return self._path(rank, snapshot).read_bytes()
        except OSError:
            return None

    def _write(self, rank: int, addition: _Addition) -> None:
        # Not through ``open``, which the script may have replaced.
        with self._writing, log.unseen(), contextlib.suppress(OSError):
            snapshots = self._written.setdefault(rank, set())
            for outdated in [snapshot for snapshot in snapshots if snapshot < addition.oldest]:
                snapshots.remove(outdated)
                _remove(self._path(rank, outdated))
            snapshots.add(addition.snapshot)
            flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT
            descriptor = os.open(self._path(rank, addition.snapshot), flags, 0o600)
            try:
                os.write(descriptor, addition.entries)
            finally:
                os.close(descriptor)

    def _send(self, buddy: int) -> None:
        assert self._unsent is not None
        self._network.links.post(_CHANNEL, buddy, iter(self._unsent.get, b""))

    def _receive(self, rank: int) -> None:
        for message in self._network.links.posted(_CHANNEL, rank):
            self._write(rank, decode_msgpack(message, type=_Addition))


def encoded(entries: Record) -> bytes:
    parts = map(msgspec.msgpack.encode, entries.items())
    return b"".join(len(part).to_bytes(_SIZE_BYTES) + part for part in parts)


def decoded(data: bytes) -> Record:
    """Return the entries up to the first that is cut off or damaged."""
    record: Record = {}
    left = memoryview(data)
    with contextlib.suppress(*UNDECODABLE):
        while left:
            end = _SIZE_BYTES + int.from_bytes(left[:_SIZE_BYTES])
            entry = decode_msgpack(left[_SIZE_BYTES:end], type=tuple[Subject, list[bytes]])
            record.setdefault(*entry)
            left = left[end:]
    return record


def _ending(snapshot: Attempt) -> str:
    return f".{snapshot.generation}.{snapshot.serial}.{snapshot.step}{_SUFFIX}"


def _remove(path: Path) -> None:
    with contextlib.suppress(OSError):
        path.unlink()


def _longest(found: Sequence[dict[int, bytes]]) -> list[bytes | None]:
    """Return for each rank the most complete of the copies that the nodes have found."""
    best: dict[int, bytes] = {}
    for copies in found:
        for rank, data in copies.items():
            best[rank] = max(data, best.get(rank, b""), key=len)
    return [best.get(rank) for rank in range(len(found))]


def _start(work: Callable[[int], None], peer: int) -> None:
    threading.Thread(target=work, args=(peer,), name="distroml-records", daemon=True).start()
