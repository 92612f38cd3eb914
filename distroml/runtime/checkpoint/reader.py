"""Reading of committed checkpoints, with every byte verified against the log and the manifest.

Threads read ranges of the shard files in parallel, large ranges directly into their destination. Each tensor chunk is
hashed by the thread that read it, and no data is returned before it is verified.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Literal

from blake3 import blake3
from msgspec import Struct

from distroml.errors import CorruptCheckpoint, StoreError
from distroml.model import Checkpoint
from distroml.runtime.checkpoint.format.codec import decompress_into
from distroml.runtime.checkpoint.format.manifest import (
    Manifest,
    ShardRecord,
    decode_manifest,
    of_another_version,
    path_of,
)
from distroml.runtime.checkpoint.format.shard_file import (
    ITEM_BYTES,
    Piece,
    TensorBytes,
    TensorRecord,
    UnknownFormat,
    size_of,
)
from distroml.runtime.checkpoint.host_memory import allocate
from distroml.runtime.control.worker_side import start_progress
from distroml.runtime.storage.concurrently import for_each
from distroml.runtime.storage.stores.interface import CheckpointStore, MissingFile

JOINED_BYTES = 2 * 1024 * 1024
"""The size up to which adjacent small tensor chunks are combined into one read."""
WINDOW_BYTES = 256 * 1024 * 1024
"""Approximate number of bytes that ``read_tensors`` reads ahead of its caller."""

Targets = Mapping[str, memoryview]


class Span(Struct, frozen=True):
    """A contiguous byte range of a shard file that is read in one call, and the tensor chunks in it."""

    file: str
    offset: int
    length: int
    pieces: tuple[tuple[TensorRecord, Piece], ...]


def read_manifest(store: CheckpointStore, checkpoint: Checkpoint) -> Manifest:
    """Read a checkpoint's manifest and verify it against the committed hash.

    Raises:
        CorruptCheckpoint: the manifest is missing or invalid, or does not have the committed hash.
        StoreError: the store cannot be read, or the manifest has an unsupported format version.
    """
    path = f"{checkpoint.directory}/{checkpoint.manifest}"
    try:
        data = store.read(path)
    except MissingFile:
        raise _corrupt(checkpoint, path, "is missing") from None
    _verify(checkpoint, path, 0, data, checkpoint.manifest_sha256)
    return decode_committed(checkpoint, path, data)


def decode_committed(checkpoint: Checkpoint, path: str, data: bytes) -> Manifest:
    """Decode a manifest from bytes that the caller has verified against the committed hash.

    Raises:
        CorruptCheckpoint: the bytes are not a valid manifest of this checkpoint's step.
        StoreError: the manifest has an unsupported format version.
    """
    try:
        manifest = decode_manifest(data)
    except UnknownFormat as error:
        raise of_another_version(path, error, checkpoint_step=checkpoint.step) from None
    except ValueError as error:
        raise _corrupt(checkpoint, path, f"is not usable: {error}") from None
    if manifest.step != checkpoint.step:
        raise _corrupt(checkpoint, path, f"is of step {manifest.step}, not {checkpoint.step}")
    return manifest


def read_into(
    store: CheckpointStore, checkpoint: Checkpoint, manifest: Manifest, targets: Targets
) -> None:
    """Read the stored tensors named in ``targets`` into those buffers, verifying every byte.

    Args:
        targets: a writable buffer of exactly each tensor's size. The contents are undefined if the call raises.

    Raises:
        CorruptCheckpoint: a file is missing, or has the wrong size or hash.
        StoreError: the store cannot be read.
    """
    _check_files(store, checkpoint, manifest)
    chosen = [tensor for tensor in manifest.tensors if tensor.name in targets]
    for_each(partial(_read_span, store, checkpoint, targets), spans(chosen))


def read_tensors(
    store: CheckpointStore, checkpoint: Checkpoint, manifest: Manifest
) -> Iterator[TensorBytes]:
    """Yield all stored tensors in file order, verifying each one first.

    Each tensor has its own buffer, which the caller may retain. About ``WINDOW_BYTES`` are read ahead.

    Raises:
        CorruptCheckpoint: a file is missing, or has the wrong size or hash.
        StoreError: the store cannot be read.
    """
    _check_files(store, checkpoint, manifest)
    window: list[TensorRecord] = []
    budget = WINDOW_BYTES
    for tensor in sorted(manifest.tensors, key=_place_of):
        window.append(tensor)
        budget -= size_of(tensor.dtype, tensor.shape)
        if budget <= 0:
            yield from _read_window(store, checkpoint, window)
            window, budget = [], WINDOW_BYTES
    yield from _read_window(store, checkpoint, window)


def read_tensor(
    store: CheckpointStore, checkpoint: Checkpoint, tensor: TensorRecord
) -> TensorBytes:
    """Read and verify one stored tensor into a new buffer. Raises the same errors as ``read_into``."""
    return next(_read_window(store, checkpoint, [tensor]))


def spans(tensors: Iterable[TensorRecord]) -> list[Span]:
    """Return the file ranges to read for ``tensors`` in file order, merging small adjacent chunks."""
    ranges: list[Span] = []
    pending: list[tuple[TensorRecord, Piece]] = []

    def close() -> None:
        if pending:
            record, piece = pending[0]
            length = sum(piece.length for _, piece in pending)
            ranges.append(Span(record.file, piece.offset, length, tuple(pending)))
            pending.clear()

    end = 0
    for record in sorted(tensors, key=_place_of):
        for piece in record.pieces():
            begin = pending[0][1].offset if pending else 0
            apart = bool(pending) and (pending[0][0].file, end) != (record.file, piece.offset)
            if apart or piece.offset + piece.length - begin > JOINED_BYTES:
                close()
            pending.append((record, piece))
            end = piece.offset + piece.length
    close()
    return ranges


def _place_of(record: TensorRecord) -> tuple[str, int]:
    return record.file, record.offset


def _check_files(store: CheckpointStore, checkpoint: Checkpoint, manifest: Manifest) -> None:
    """Check the sizes and headers of all files before allocating memory for their content."""
    for_each(partial(_check_file, store, checkpoint), manifest.files)


def _check_file(store: CheckpointStore, checkpoint: Checkpoint, file: ShardRecord) -> None:
    path = path_of(checkpoint.directory, file.file)
    try:
        size = store.size(path)
        if size != file.size_bytes:
            raise _corrupt(
                checkpoint, path, f"has {size} bytes instead of {file.size_bytes}", offset=size
            )
        header = store.read(path, 0, file.header_bytes)
    except MissingFile:
        raise _corrupt(checkpoint, path, "is missing") from None
    _verify(checkpoint, path, 0, header, file.header_sha256)


def _read_window(
    store: CheckpointStore, checkpoint: Checkpoint, window: Sequence[TensorRecord]
) -> Iterator[TensorBytes]:
    targets = {tensor.name: allocate(size_of(tensor.dtype, tensor.shape)) for tensor in window}
    for_each(partial(_read_span, store, checkpoint, targets), spans(window))
    for tensor in window:
        yield TensorBytes(tensor.name, tensor.dtype, tensor.shape, targets[tensor.name])


def _read_span(
    store: CheckpointStore, checkpoint: Checkpoint, targets: Targets, span: Span
) -> None:
    start_progress.advanced()
    record, piece = span.pieces[0]
    if len(span.pieces) == 1 and record.codec == "none":
        target = targets[record.name][piece.begin : piece.begin + piece.content_bytes]
        _fill(store, checkpoint, span, target)
        return
    data = _read_verified(store, checkpoint, span)
    for record, piece in span.pieces:
        begin = piece.offset - span.offset
        part = data[begin : begin + piece.length]
        target = targets[record.name][piece.begin : piece.begin + piece.content_bytes]
        if record.codec == "none":
            target[:] = part
            continue
        try:
            decompress_into(target, part, ITEM_BYTES[record.dtype])
        except ValueError as error:
            path = path_of(checkpoint.directory, span.file)
            what = f"(tensor '{record.name}', from byte {piece.offset}) is not usable: {error}"
            raise _corrupt(checkpoint, path, what, offset=piece.offset) from None


def _read_verified(store: CheckpointStore, checkpoint: Checkpoint, span: Span) -> memoryview:
    data = memoryview(bytearray(span.length))
    _fill(store, checkpoint, span, data)
    return data


def _fill(store: CheckpointStore, checkpoint: Checkpoint, span: Span, target: memoryview) -> None:
    """Read a file range into ``target`` and verify it, retrying once in case it was corrupted in transit."""
    try:
        _fill_once(store, checkpoint, span, target)
    except CorruptCheckpoint:
        _fill_once(store, checkpoint, span, target)


def _fill_once(
    store: CheckpointStore, checkpoint: Checkpoint, span: Span, target: memoryview
) -> None:
    path = path_of(checkpoint.directory, span.file)
    try:
        count = store.read_into(path, target, span.offset)
    except MissingFile:
        raise _corrupt(checkpoint, path, "is missing") from None
    if count != span.length:
        end = span.offset + count
        raise _corrupt(
            checkpoint, path, f"ends after {end} bytes, in the middle of its data", offset=end
        )
    for _, piece in span.pieces:
        begin = piece.offset - span.offset
        data = target[begin : begin + piece.length]
        _verify(checkpoint, path, piece.offset, data, piece.blake3, "BLAKE3")


def _verify(
    checkpoint: Checkpoint,
    path: str,
    offset: int,
    data: bytes | memoryview,
    expected: str,
    by: Literal["SHA-256", "BLAKE3"] = "SHA-256",
) -> None:
    actual = (blake3 if by == "BLAKE3" else hashlib.sha256)(data).hexdigest()
    if actual != expected:
        raise _corrupt(
            checkpoint,
            path,
            f"(bytes {offset} to {offset + len(data)}) has {by} {actual}, committed was {expected}",
            offset=offset,
            hash=by,
            expected_hash=expected,
            actual_hash=actual,
        )


def _corrupt(checkpoint: Checkpoint, path: str, what: str, **extra: str | int) -> StoreError:
    return CorruptCheckpoint(
        f"Checkpoint of step {checkpoint.step}: {path} {what}. It will not be restored again.",
        path=path,
        checkpoint_step=checkpoint.step,
        **extra,  # type: ignore[arg-type]
    )
