"""Reading a state's blobs and comparing them with their digests, without torch or the state's pickles."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Set
from typing import Final

import numpy as np

from distroml.errors import CorruptCheckpoint
from distroml.runtime.checkpoint.kept import weights
from distroml.runtime.checkpoint.kept.folder import DAMAGE, RankFile, StateFolder
from distroml.runtime.checkpoint.kept.format import State
from distroml.runtime.checkpoint.kept.survey import flaw_of

BATCH_BYTES: Final = 128 * 2**20
"""The size of the blobs that are read together. A larger blob is read alone."""


def damage_of(folder: StateFolder, state: State) -> str:
    """Read all of a state, and say what is wrong with it first, or return an empty string."""
    if flaw := flaw_of(folder, state):
        return flaw
    seen: set[tuple[str, bytes]] = set()
    try:
        for file in (folder.open(state, rank) for rank in range(state.rank_count)):
            places = {(file.path_of(blob), blob.digest) for blob in file.header.blobs}
            for _ in read_verified(folder, file, {digest for _, digest in places - seen}):
                pass
            seen |= places
    except DAMAGE as error:
        return error.detail.rstrip(".")
    return ""


def read_verified(
    folder: StateFolder, file: RankFile, digests: Set[bytes]
) -> Iterator[tuple[bytes, memoryview]]:
    """Yield some of a rank's blobs with their digests, or raise one of ``DAMAGE``."""
    blobs = {blob.digest: blob for blob in file.header.blobs if blob.digest in digests}
    if len(blobs) < len(digests):
        raise CorruptCheckpoint(f"{file.path} lacks a tensor.")
    for batch in _batches({digest: blob.size_bytes for digest, blob in blobs.items()}):
        buffers = {digest: np.empty(blobs[digest].size_bytes, np.uint8).data for digest in batch}
        folder.read_into(file, buffers)
        while buffers:
            digest, data = buffers.popitem()
            if weights.digest_of(data) != digest:
                raise CorruptCheckpoint(f"a tensor of {file.path_of(blobs[digest])} does not match its digest.")  # fmt: skip
            yield digest, data


def _batches(sizes: Mapping[bytes, int]) -> Iterator[list[bytes]]:
    batch, batch_bytes = list[bytes](), 0
    for digest, size_bytes in sizes.items():
        if batch and batch_bytes + size_bytes > BATCH_BYTES:
            yield batch
            batch, batch_bytes = [], 0
        batch.append(digest)
        batch_bytes += size_bytes
    yield batch
