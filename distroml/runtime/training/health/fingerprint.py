"""A checksum of a tensor's bits that is as fast as reading them, on any device.

It is the wrapping sum of the 64-bit words, so any one flipped bit changes it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import msgspec
import numpy as np
import torch
from blake3 import blake3
from numpy.typing import NDArray
from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.checkpoint.format.shard_file import TensorBytes
from distroml.runtime.training.communication.staging import Readback
from distroml.runtime.training.state.values.tensor_bytes import flat_bytes, tensor_view

WORD_BYTES = 8
SMALL_BYTES = 1024 * 1024
"""The size up to which NumPy's low call overhead beats torch's threads."""


def fingerprint(tensor: Tensor) -> Tensor:
    """Return the wrapping sum of a tensor's 64-bit words on its device, without waiting for it."""
    data = flat_bytes(tensor.detach())
    if data.storage_offset() % WORD_BYTES:
        data = data.clone()
    end = len(data) - len(data) % WORD_BYTES
    total = data[:end].view(torch.int64).sum()
    return total if end == len(data) else total + data[end:].sum()


def fingerprint_of_bytes(data: memoryview) -> int:
    """Return the fingerprint that a tensor with these bytes would have."""
    end = data.nbytes - data.nbytes % WORD_BYTES
    total = int(np.add.reduce(np.frombuffer(data[:end], np.int64)))
    return total if end == data.nbytes else wrapped(total + sum(data[end:]))


def fingerprints(
    tensors: Sequence[Tensor], wait_for: Callable[[torch.Event], None] | None = None
) -> list[int]:
    """Return the fingerprints of ``tensors`` as integers, with at most one wait for an accelerator."""
    return on_host(queued(tensors), wait_for)


def queued(tensors: Sequence[Tensor]) -> list[int | Tensor]:
    """Start computing the fingerprints of ``tensors``. ``on_host`` converts the results to integers."""
    return [
        fingerprint_of_bytes(_bytes(tensor)) if is_small(tensor) else fingerprint(tensor)
        for tensor in tensors
    ]


def on_host(
    values: Sequence[int | Tensor], wait_for: Callable[[torch.Event], None] | None = None
) -> list[int]:
    """Convert fingerprints to integers, with at most one wait for an accelerator."""
    on_device = {
        at: value
        for at, value in enumerate(values)
        if isinstance(value, Tensor) and not value.is_cpu
    }
    fetched: dict[int, int] = {}
    if on_device:
        stacked = torch.stack([*on_device.values()])
        readback = Readback(stacked.device, wait_for)
        (copy,) = readback.request([stacked])
        readback.wait()
        fetched = dict(zip(on_device, copy.tolist(), strict=True))
    return [fetched[at] if at in fetched else int(value) for at, value in enumerate(values)]


def summary(named: Mapping[str, int]) -> int:
    """Combine named fingerprints into one non-zero number, regardless of their order."""
    digest = blake3(msgspec.msgpack.encode(named, order="sorted")).digest(WORD_BYTES)
    return int.from_bytes(digest, signed=True) or 1


def verifying(
    sound: Mapping[str, int], check: Callable[[TensorBytes], bool]
) -> Callable[[TensorBytes], bool]:
    """Wrap ``check`` to raise ``DistroMLError`` if a tensor's fingerprint differs from its entry in ``sound``."""

    def verified(tensor: TensorBytes) -> bool:
        if tensor.name in sound and fingerprint_of_bytes(tensor.data) != sound[tensor.name]:
            raise DistroMLError(f"'{tensor.name}' has changed since its holders compared it")
        return check(tensor)

    return verified


def is_small(tensor: Tensor) -> bool:
    return tensor.is_cpu and tensor.nbytes <= SMALL_BYTES


def words_of(tensor: Tensor) -> NDArray[np.int64] | None:
    """Return a small tensor's memory as 64-bit words that sum to its fingerprint, or None if impossible."""
    fits = is_small(tensor) and tensor.is_contiguous() and not tensor.nbytes % WORD_BYTES
    return np.frombuffer(_bytes(tensor), np.int64) if fits else None


def wrapped(total: int) -> int:
    """Wrap ``total`` around into the range of a signed 64-bit integer."""
    return (total + 2**63) % 2**64 - 2**63


def _bytes(tensor: Tensor) -> memoryview:
    if tensor.dtype is torch.float32 and not tensor.requires_grad:  # in a third of the time
        return memoryview(tensor.numpy().ravel().view(np.uint8))
    return tensor_view(tensor)
