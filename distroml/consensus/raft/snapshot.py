"""Snapshots of the state machine: their file format, and how they travel to a follower.

A snapshot is named by (index, term, sha256). A stream of chunks is bound to that name and to byte
offsets, so chunks of two snapshots, or of two attempts, can never be joined; nothing is handed to
the state machine before the complete snapshot has the announced hash.
"""

from __future__ import annotations

import hashlib
import struct
import zlib
from collections import Counter
from collections.abc import Callable
from typing import Final

import msgspec

from distroml.common.decoders import decode_msgpack
from distroml.consensus.raft.membership import FOUNDERS, Membership
from distroml.consensus.raft.messages import SnapshotChunk
from distroml.consensus.raft.types import MAX_SNAPSHOT_BYTES, StorageCorrupt
from distroml.errors import UNDECODABLE

FORMAT: Final = 1
_MAGIC: Final = b"DMLSNAP\x01"
_LENGTHS: Final = struct.Struct("<II")
_MAX_HEADER_BYTES: Final = 64 * 1024
ABANDONED_S: Final = 5.0
"""A transfer without progress for this long no longer keeps entries from being compacted."""


class Snapshot(msgspec.Struct, frozen=True):
    """A Raft snapshot: the encoded state after entry `index`.

    `voters` are those named by the node's flags, and `membership` is the log's membership at `index`.
    """

    index: int
    term: int
    voters: list[str]
    sha256: bytes
    blob: bytes
    membership: Membership = FOUNDERS

    @classmethod
    def take(
        cls,
        index: int,
        term: int,
        voters: list[str],
        blob: bytes,
        membership: Membership = FOUNDERS,
    ) -> Snapshot:
        if len(blob) > MAX_SNAPSHOT_BYTES:
            raise ValueError(
                f"the state machine's snapshot has {len(blob)} bytes; "
                f"the limit is {MAX_SNAPSHOT_BYTES} bytes"
            )
        return cls(index, term, voters, hashlib.sha256(blob).digest(), blob, membership)


class Draft(msgspec.Struct, frozen=True):
    """A Raft snapshot whose state has yet to be encoded."""

    index: int
    term: int
    voters: list[str]
    membership: Membership
    encode: Callable[[], bytes]
    keep: int
    """The minimum number of entries to retain in the log."""

    def finish(self) -> Snapshot:
        return Snapshot.take(self.index, self.term, self.voters, self.encode(), self.membership)


class _Header(msgspec.Struct, frozen=True, omit_defaults=True):
    format: int
    index: int
    term: int
    voters: list[str]
    sha256: bytes
    size_bytes: int
    membership: Membership = FOUNDERS


def encode_file(snapshot: Snapshot) -> bytes:
    header = msgspec.msgpack.encode(
        _Header(
            FORMAT,
            snapshot.index,
            snapshot.term,
            snapshot.voters,
            snapshot.sha256,
            len(snapshot.blob),
            snapshot.membership,
        )
    )
    lengths = _LENGTHS.pack(len(header), zlib.crc32(header))
    return b"".join((_MAGIC, lengths, header, snapshot.blob))


def decode_file(content: bytes, where: str) -> Snapshot:
    """Decode and verify a Raft snapshot file. Raises StorageCorrupt, naming `where`, on any damage."""
    prefix = len(_MAGIC) + _LENGTHS.size
    if len(content) < prefix or not content.startswith(_MAGIC):
        raise StorageCorrupt(f"{where} is not a snapshot file")
    length, checksum = _LENGTHS.unpack_from(content, len(_MAGIC))
    raw = content[prefix : prefix + min(length, _MAX_HEADER_BYTES)]
    if len(raw) != length or zlib.crc32(raw) != checksum:
        raise StorageCorrupt(f"{where} has a damaged header")
    try:
        header = decode_msgpack(raw, type=_Header)
    except UNDECODABLE as error:
        raise StorageCorrupt(f"{where} has an unreadable header: {error}") from error
    if header.format != FORMAT:
        raise StorageCorrupt(f"{where} has format {header.format}; this program reads {FORMAT}")
    blob = content[prefix + length :]
    if len(blob) != header.size_bytes or hashlib.sha256(blob).digest() != header.sha256:
        raise StorageCorrupt(f"{where} is damaged: its content does not have the recorded hash")
    return Snapshot(
        header.index, header.term, header.voters, header.sha256, blob, header.membership
    )


class OutgoingSnapshot:
    """The sender of a Raft snapshot to one follower, using go-back-N with a window of chunks."""

    def __init__(
        self, snapshot: Snapshot, chunk_bytes: int, window_chunks: int, now: float
    ) -> None:
        self.snapshot = snapshot
        self._chunk_bytes = chunk_bytes
        self._window_chunks = window_chunks
        self._acked = 0
        self._sent = 0
        self._patient = False
        self._keepalives: Counter[int] = Counter()
        """The keepalives in flight, by offset. Their duplicate acknowledgements do not indicate loss."""
        self._progress_at = self._rewound_at = now

    def acknowledged(self, next_offset: int, now: float) -> None:
        """Process the follower's acknowledgement of all bytes before `next_offset`.

        A repeated request for the same byte means that its chunk was lost. We react only once until
        there is progress, because every chunk after the lost one gets the same reply. If the
        follower lost its partial data or rejected the whole snapshot, we resend only once the
        transfer counts as stalled, so as not to flood a follower that cannot use it.
        """
        next_offset = min(next_offset, len(self.snapshot.blob))
        repeated, progress = next_offset == self._acked, next_offset > self._acked
        self._acked = next_offset
        self._sent = max(self._sent, next_offset)
        if progress:
            self._progress_at, self._patient = now, False
        elif repeated and self._keepalives[next_offset]:
            self._keepalives[next_offset] -= 1
        elif repeated and not self._patient:
            self.rewind(now)
        else:
            self._patient = True

    def progressing(self, now: float) -> bool:
        """Return whether the follower has accepted data recently."""
        return now - self._progress_at <= ABANDONED_S

    def rewind(self, now: float) -> None:
        """Treat all unacknowledged chunks as lost."""
        self._sent, self._rewound_at, self._patient = self._acked, now, True
        self._keepalives.clear()

    def rewind_if_stalled(self, now: float, stall_s: float) -> None:
        if now - max(self._progress_at, self._rewound_at) > stall_s:
            self.rewind(now)

    def next_chunk(self, term: int) -> SnapshotChunk | None:
        """Return the next chunk to send, or None if all are sent or the window is full."""
        blob, start = self.snapshot.blob, self._sent
        if start >= len(blob) or start - self._acked >= self._window_chunks * self._chunk_bytes:
            return None
        data = blob[start : start + self._chunk_bytes]
        self._sent = start + len(data)
        return self._chunk(term, start, data)

    def keepalive(self, term: int) -> SnapshotChunk:
        """Return an empty chunk that serves as a heartbeat and prompts an acknowledgement.

        It also completes the transfer of an empty snapshot.
        """
        offset = min(self._sent, len(self.snapshot.blob))
        self._keepalives[offset] += 1
        return self._chunk(term, offset, b"")

    def _chunk(self, term: int, offset: int, data: bytes) -> SnapshotChunk:
        return SnapshotChunk(
            term=term,
            index=self.snapshot.index,
            snapshot_term=self.snapshot.term,
            sha256=self.snapshot.sha256,
            size_bytes=len(self.snapshot.blob),
            offset=offset,
            data=data,
            membership=self.snapshot.membership,
        )


class IncomingSnapshot:
    """The receiver of a Raft snapshot, which joins the chunks of exactly one (index, term, hash)."""

    def __init__(self) -> None:
        self._name: tuple[int, int, bytes, int] | None = None
        self._parts = bytearray()
        self.refused = 0
        """The number of transfers rejected for a hash mismatch."""

    def receive(self, chunk: SnapshotChunk, voters: list[str]) -> Snapshot | None:
        """Add a chunk, and return the Raft snapshot once it is complete and its hash matches."""
        name = (chunk.index, chunk.snapshot_term, chunk.sha256, chunk.size_bytes)
        if name != self._name:
            self._name, self._parts = name, bytearray()
        if chunk.offset == len(self._parts):
            self._parts += chunk.data
        if len(self._parts) < chunk.size_bytes:
            return None
        blob = bytes(self._parts)
        self.discard()
        if hashlib.sha256(blob).digest() != chunk.sha256:
            self.refused += 1
            return None
        return Snapshot(
            chunk.index, chunk.snapshot_term, voters, chunk.sha256, blob, chunk.membership
        )

    @property
    def next_offset(self) -> int:
        return len(self._parts)

    def discard(self) -> None:
        self._name, self._parts = None, bytearray()
