"""Assembly of a shard file from host memory: references, compression, hashes and header.

Tensors are split into *pieces*, fixed-size chunks that the writer's threads process independently. If a store accepts
out-of-order writes, hashing and writing take one pass: the header contains the hashes, but its length is known in
advance, so it is written last.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Executor, wait
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

from blake3 import blake3
from msgspec.structs import replace

from distroml.runtime.checkpoint.format.codec import compress
from distroml.runtime.checkpoint.format.shard_file import (
    ITEM_BYTES,
    SHARDED_FORMAT,
    BytesEntry,
    Codec,
    Packed,
    ShardNote,
    TensorBytes,
    TensorRecord,
    cuts,
    encode_header,
)
from distroml.runtime.storage.stores.interface import Buffer

BATCH_BYTES = 2 * 1024 * 1024
"""The size up to which adjacent small tensor chunks are combined into one write."""
_UNKNOWN = "0" * 64

_T = TypeVar("_T")

Base = Mapping[str, TensorRecord]
"""Tensors of an earlier checkpoint by name, with ``file`` relative to the run's ``checkpoints`` directory."""


@dataclass
class Draft:
    """A tensor being prepared for writing: its chunks (``pieces``), their hashes and their codec."""

    tensor: TensorBytes
    pieces: list[memoryview]
    blake3: list[str] = field(default_factory=list)
    """Hashes of the pieces; ``_UNKNOWN`` until they are known."""
    codec: Codec = "none"
    content_blake3: tuple[str, ...] = ()

    @property
    def entry(self) -> TensorBytes | BytesEntry:
        """The tensor's entry in the safetensors header; a compressed tensor is listed as bytes."""
        if self.codec == "none":
            return self.tensor
        return BytesEntry(self.tensor.name, sum(map(len, self.pieces)))

    @property
    def packed(self) -> Packed:
        """The description of the original tensor, if it is compressed."""
        frames = tuple(map(len, self.pieces))
        return Packed(self.codec, self.tensor.dtype, self.tensor.shape, frames, self.content_blake3)


class Assembly:
    """Builds one shard file.

    Args:
        note: the shard's metadata, still without digests, references and compression details.
        tensors: in the order of the file; their memory belongs to this shard until it is durable.
        base: earlier tensors that the shard may refer to. If None, all tensors are written.
        threads: the executor that hashes, compresses and writes.
        after_reading: called whenever some of the tensors have been read.
    """

    def __init__(
        self,
        note: ShardNote,
        tensors: Sequence[TensorBytes],
        threads: Executor,
        *,
        base: Base | None = None,
        codec: Codec = "none",
        after_reading: Callable[[], None] = lambda: None,
    ) -> None:
        self._threads, self._after_reading = threads, after_reading
        self._references: list[TensorRecord] = []
        self._drafts = [_draft(tensor) for tensor in tensors]
        if base is None and codec != "none" and note.format == SHARDED_FORMAT:
            base = {}  # Forces content hashes, which the commit uses to compare tensors stored in several shards.
        if base is not None:
            self._refer(base)
        if codec != "none":
            for draft in self._drafts:
                self._compress(draft, keep_digests=base is not None)
                after_reading()
        self._note = replace(
            note,
            references=tuple(self._references),
            packed={d.tensor.name: d.packed for d in self._drafts if d.codec != "none"},
        )
        self.header_bytes = len(self.header())
        self.size_bytes = self.header_bytes + sum(
            len(piece) for draft in self._drafts for piece in draft.pieces
        )

    def header(self) -> bytes:
        """Return the encoded file header.

        Its length never changes. Its content is final once all pieces are hashed.
        """
        digests = {draft.tensor.name: tuple(draft.blake3) for draft in self._drafts}
        return encode_header(
            [draft.entry for draft in self._drafts], replace(self._note, digests=digests)
        )

    def header_sha256(self) -> str:
        """Return the SHA-256 of the final header, which identifies the whole shard."""
        return hashlib.sha256(self.header()).hexdigest()

    def hash(self) -> None:
        """Hash all tensor chunks that have no hash yet."""
        self._each(_hash, self._places())

    def write(self, write: Callable[[int, Buffer], None]) -> None:
        """Hash and write all tensor chunks, then write the header.

        Args:
            write: puts bytes at an offset of the file; called in any order from several threads.
        """
        self._each(partial(_hash_and_write, write), _batches(self._places()))
        write(0, self.header())

    def parts(self) -> list[Buffer]:
        """Return the file's contents as buffers in order. Call ``hash`` first."""
        return [self.header(), *(piece for draft in self._drafts for piece in draft.pieces)]

    def _places(self) -> Iterator[_PieceLocation]:
        at = self.header_bytes
        for draft in self._drafts:
            for number, piece in enumerate(draft.pieces):
                yield _PieceLocation(draft, number, at)
                at += len(piece)

    def _refer(self, base: Base) -> None:
        """Replace tensors that are unchanged since ``base`` with references to their earlier files."""
        self._each(
            _hash, (_PieceLocation(d, n, 0) for d in self._drafts for n in range(len(d.pieces)))
        )
        changed = []
        for draft in self._drafts:
            tensor, digests = draft.tensor, tuple(draft.blake3)
            previous = base.get(tensor.name)
            if previous and previous.content == (tensor.name, tensor.dtype, tensor.shape, digests):
                self._references.append(previous)
            else:
                changed.append(draft)
        self._drafts = changed

    def _compress(self, draft: Draft, *, keep_digests: bool) -> None:
        """Compress a tensor if that makes it smaller, overwriting its buffer with the compressed frames.

        With ``keep_digests``, the hashes of the uncompressed content are recorded too.
        """
        item_bytes = ITEM_BYTES[draft.tensor.dtype]
        frames = list(self._threads.map(lambda piece: compress(piece, item_bytes), draft.pieces))
        if sum(map(len, frames)) >= draft.tensor.size_bytes:
            return
        draft.codec = "zstd"
        if keep_digests:
            draft.content_blake3 = tuple(draft.blake3)
        draft.blake3 = [_UNKNOWN] * len(frames)
        for number, (piece, frame) in enumerate(zip(draft.pieces, frames, strict=True)):
            if len(frame) <= len(piece):
                piece[: len(frame)] = frame
                draft.pieces[number] = piece[: len(frame)]
            else:
                draft.pieces[number] = memoryview(frame)

    def _each(self, work: Callable[[_T], None], items: Iterable[_T]) -> None:
        """Run ``work`` on every item in the thread pool and wait; on an error, cancel the rest."""

        def read(item: _T) -> None:
            work(item)
            self._after_reading()

        futures = [self._threads.submit(read, item) for item in items]
        try:
            for future in futures:
                future.result()
        except BaseException:
            for future in futures:
                future.cancel()
            wait(futures)  # all writes must end before the caller closes its file
            raise


@dataclass(frozen=True)
class _PieceLocation:
    """One chunk of a tensor and its offset in the shard file."""

    draft: Draft
    number: int
    offset: int

    @property
    def data(self) -> memoryview:
        return self.draft.pieces[self.number]


def _draft(tensor: TensorBytes) -> Draft:
    pieces = [tensor.data[begin:end] for begin, end in cuts(tensor.size_bytes)]
    return Draft(tensor, pieces, [_UNKNOWN] * len(pieces))


def _hash(location: _PieceLocation) -> None:
    if location.draft.blake3[location.number] == _UNKNOWN:
        location.draft.blake3[location.number] = blake3(location.data).hexdigest()


def _hash_and_write(write: Callable[[int, Buffer], None], batch: Sequence[_PieceLocation]) -> None:
    for location in batch:
        _hash(location)
    data = batch[0].data if len(batch) == 1 else b"".join(location.data for location in batch)
    write(batch[0].offset, data)


def _batches(places: Iterable[_PieceLocation]) -> Iterator[list[_PieceLocation]]:
    """Group adjacent tensor chunks into batches of up to ``BATCH_BYTES``; a larger chunk stays alone."""
    batch: list[_PieceLocation] = []
    size = 0
    for location in places:
        if batch and size + len(location.data) > BATCH_BYTES:
            yield batch
            batch, size = [], 0
        batch.append(location)
        size += len(location.data)
    if batch:
        yield batch
