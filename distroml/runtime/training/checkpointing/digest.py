"""One hash for a whole state: equal digests mean bitwise identical states."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable

from torch import Tensor

from distroml.runtime.checkpoint.format.manifest import VALUES_PREFIX
from distroml.runtime.control.worker_side import start_progress
from distroml.runtime.training.state.train_state import StateBlob
from distroml.runtime.training.state.values.tensor_bytes import dtype_name, tensor_view

BLOCK_BYTES = 64 * 1024 * 1024


def state_digest(blob: StateBlob) -> str:
    """Return the hexadecimal SHA-256 of each tensor's name, dtype, shape and bytes, in name order.

    Values and the tensors nested in them are excluded, since they may hold per-rank counters and sums.
    """
    return digest_of(blob.tensors, blob.tensors.__getitem__)


def digest_of(names: Iterable[str], tensor_of: Callable[[str], Tensor]) -> str:
    """Compute ``state_digest`` while loading only one tensor at a time through ``tensor_of``."""
    digest = hashlib.sha256()
    for name in hashed_names(names):
        tensor = tensor_of(name)
        digest.update(heading(name, dtype_name(tensor.dtype), tensor.shape))
        feed(digest.update, tensor)
        del tensor  # before the next one is made
    return digest.hexdigest()


def heading(name: str, dtype: str, shape: Iterable[int]) -> bytes:
    """Return the header that is hashed before a tensor's bytes."""
    return f"{name}\n{dtype}\n{','.join(map(str, shape))}\n".encode()


def feed(update: Callable[[memoryview], object], tensor: Tensor) -> None:
    """Give the bytes of a tensor to a hash in blocks, and report each block as progress."""
    data = tensor_view(tensor)
    for offset in range(0, len(data), BLOCK_BYTES):
        update(data[offset : offset + BLOCK_BYTES])
        start_progress.advanced()


def hashed_names(names: Iterable[str]) -> list[str]:
    """Return the names of the tensors that a digest covers, in its order."""
    return sorted(name for name in names if not name.startswith(VALUES_PREFIX))
