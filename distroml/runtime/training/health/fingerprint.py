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
"""Up to here NumPy's short calls count for more than torch's threads."""


def fingerprint(tensor: Tensor) -> Tensor:
    """On its device. The host does not wait."""
    data = flat_bytes(tensor.detach())
    if data.storage_offset() % WORD_BYTES:
        data = data.clone()
    end = len(data) - len(data) % WORD_BYTES
    total = data[:end].view(torch.int64).sum()
    return total if end == len(data) else total + data[end:].sum()


def fingerprint_of_bytes(data: memoryview) -> int:
    """The same as that of a tensor with these bytes."""
    end = data.nbytes - data.nbytes % WORD_BYTES
    total = int(np.add.reduce(np.frombuffer(data[:end], np.int64)))
    return total if end == data.nbytes else wrapped(total + sum(data[end:]))


def fingerprints(
    tensors: Sequence[Tensor], wait_for: Callable[[torch.Event], None] | None = None
) -> list[int]:
    """Those of all, after one wait if some are on an accelerator; see ``Readback``."""
    return on_host(queued(tensors), wait_for)


def queued(tensors: Sequence[Tensor]) -> list[int | Tensor]:
    """Those of all, for ``on_host``."""
    return [
        fingerprint_of_bytes(_bytes(one)) if is_small(one) else fingerprint(one) for one in tensors
    ]


def on_host(
    values: Sequence[int | Tensor], wait_for: Callable[[torch.Event], None] | None = None
) -> list[int]:
    """Fingerprints as numbers, wherever they were computed."""
    apart = {at: one for at, one in enumerate(values) if isinstance(one, Tensor) and not one.is_cpu}
    came: dict[int, int] = {}
    if apart:
        stacked = torch.stack([*apart.values()])
        readback = Readback(stacked.device, wait_for)
        (copy,) = readback.request([stacked])
        readback.wait()
        came = dict(zip(apart, copy.tolist(), strict=True))
    return [came[at] if at in came else int(one) for at, one in enumerate(values)]


def summary(named: Mapping[str, int]) -> int:
    """One number for many fingerprints, whatever their order; never 0."""
    digest = blake3(msgspec.msgpack.encode(named, order="sorted")).digest(WORD_BYTES)
    return int.from_bytes(digest, signed=True) or 1


def verifying(
    sound: Mapping[str, int], check: Callable[[TensorBytes], bool]
) -> Callable[[TensorBytes], bool]:
    """``check``, which first raises ``DistroMLError`` for a tensor that has another fingerprint than ``sound`` says."""

    def verified(tensor: TensorBytes) -> bool:
        if tensor.name in sound and fingerprint_of_bytes(tensor.data) != sound[tensor.name]:
            raise DistroMLError(f"'{tensor.name}' has changed since its holders compared it")
        return check(tensor)

    return verified


def is_small(tensor: Tensor) -> bool:
    return tensor.is_cpu and tensor.nbytes <= SMALL_BYTES


def words_of(tensor: Tensor) -> NDArray[np.int64] | None:
    """A view of a small tensor's memory whose sum is its fingerprint; None if there is none."""
    fits = is_small(tensor) and tensor.is_contiguous() and not tensor.nbytes % WORD_BYTES
    return np.frombuffer(_bytes(tensor), np.int64) if fits else None


def wrapped(total: int) -> int:
    """As a signed word."""
    return (total + 2**63) % 2**64 - 2**63


def _bytes(tensor: Tensor) -> memoryview:
    if tensor.dtype is torch.float32 and not tensor.requires_grad:  # in a third of the time
        return memoryview(tensor.numpy().ravel().view(np.uint8))
    return tensor_view(tensor)
