"""Integrity checks of a shard file that need only the expected header or its hash.

They serve callers that have no manifest, such as a writer whose file name already exists, or a node that stores a
replica.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable

from blake3 import blake3

from distroml.runtime.checkpoint.format.shard_file import (
    ShardHeader,
    header_length,
    parse_safetensors_header,
)
from distroml.runtime.storage.stores.interface import CheckpointStore

LIKELY_BYTES = 64 * 1024
"""Size of the first read of a header. Most headers fit, which saves a remote store a second request."""


def header_of(store: CheckpointStore, path: str) -> ShardHeader:
    """Read and validate the header of the shard at ``path``.

    Raises:
        ValueError: the file is not a shard; the message gives the reason.
        StoreError: the store cannot be read.
    """
    data = store.read(path, 0, LIKELY_BYTES)
    size = header_length(data)
    if size > len(data) == LIKELY_BYTES:
        data += store.read(path, LIKELY_BYTES, size - LIKELY_BYTES)
    return parse_safetensors_header(data[:size])


def is_shard(store: CheckpointStore, path: str, header: bytes) -> bool:
    """Return whether ``path`` is an intact shard with exactly this ``header``. Reads the whole file.

    Raises:
        StoreError: the store cannot be read.
    """
    if store.read(path, 0, len(header)) != header:
        return False
    return not damage(store, path, hashlib.sha256(header).hexdigest())


def damage(
    store: CheckpointStore,
    path: str,
    header_sha256: str,
    check_stop: Callable[[], None] = lambda: None,
) -> str:
    """Verify the shard at ``path``; return a description of the damage, or "" if it is intact.

    Args:
        header_sha256: the hash as reported (``ShardFact.sha256``) or committed (``ShardRecord.header_sha256``).
        check_stop: called before each piece is read; it may raise to abort.

    Raises:
        StoreError: the store cannot be read.
    """
    try:
        header = header_of(store, path)
    except ValueError as error:
        return f"it is not a usable shard: {error}"
    if header.sha256 != header_sha256:
        return f"its header has SHA-256 {header.sha256} instead of {header_sha256}"
    size_bytes = store.size(path)
    if size_bytes != header.file_bytes:
        return f"it has {size_bytes} bytes instead of {header.file_bytes}"
    for place in header.tensors:
        for piece in place.pieces():
            check_stop()
            data = store.read(path, piece.offset, piece.length)
            actual = blake3(data).hexdigest()
            if actual != piece.blake3:
                end = piece.offset + piece.length
                return (
                    f"bytes {piece.offset} to {end} have BLAKE3 {actual} instead of {piece.blake3}"
                )
    return ""
