"""Sends a value with tensors in it to the ranks that lack it. Large tensors come from all ranks that have them, at once."""

from __future__ import annotations

import math
import pickle
import zlib
from collections.abc import Callable, Hashable, Sequence
from typing import Any

import torch
from torch import Tensor

from distroml.runtime.checkpoint import host_memory
from distroml.runtime.script.snapshots import pickling
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.recovery.device_transfer import Delivery
from distroml.runtime.training.recovery.state_transfer import STRIPED_TENSOR_BYTES
from distroml.runtime.training.recovery.striped_transfer import replicate
from distroml.runtime.training.state.values.tensor_bytes import ALIGNMENT, tensor_view

BLOCK_BYTES = 32 * 2**20
"""Received tensors share blocks of this size: enough for huge pages, and little enough to be freed soon after them."""

Form = tuple[torch.dtype, tuple[int, ...]]


def send_value(
    group: RankGroup,
    value: Callable[[], object],
    holders: Sequence[int],
    targets: Sequence[int],
    on_progress: Callable[[int], None],
) -> Any:
    """Return the value of the first holder on the ``targets``, with all tensors in host memory, and None elsewhere.

    Args:
        value: is called on the ``holders``. Those whose large tensors have other shapes than the first's send nothing.

    Raises:
        CollectiveBroken: a rank is gone.
    """
    if not targets or group.rank not in (*holders, *targets):
        return None
    header, tensors = _pack(value()) if group.rank in holders else (b"", [])
    own = [len(header), zlib.crc32(repr([*map(_form_of, tensors)]).encode())]
    everybody = group.sub([*holders, *targets], "recovery")
    sizes, layouts = everybody.all_gather(torch.tensor(own, device="cpu")).T.tolist()
    if group.rank in (holders[0], *targets):
        buffer = bytearray(header or sizes[0])
        line = group.sub([holders[0], *targets], "recovery")
        line.broadcast(torch.frombuffer(buffer, dtype=torch.uint8), 0)
        on_progress(len(buffer))
    if group.rank in targets:
        data, forms = pickle.loads(buffer)
        tensors = _allocate(forms)
    if tensors:
        senders = [rank for at, rank in enumerate(holders) if layouts[at] == layouts[0]]
        replicate(group, tensors, senders, targets, Delivery(on_progress=on_progress))
    return _unpack(data, tensors) if group.rank in targets else None


def _pack(value: object) -> tuple[bytes, list[Tensor]]:
    """Return a pickle that has all but the elements of large tensors, and those tensors."""
    large: list[Tensor] = []

    def refer(thing: object) -> Hashable | None:
        if not isinstance(thing, Tensor):
            return None
        if thing.nbytes < STRIPED_TENSOR_BYTES:
            return bytes(tensor_view(thing)) if thing.numel() else b"", *_form_of(thing)
        large.append(thing)
        return len(large) - 1

    data = pickling.dumps(value, refer)
    return pickle.dumps((data, [*map(_form_of, large)])), large


def _unpack(data: bytes, large: list[Tensor]) -> Any:
    def find(key: Any) -> Tensor:
        if isinstance(key, int):
            return large[key]
        elements, dtype, shape = key
        return pickling.tensor_from(bytearray(elements), dtype, shape, ("cpu", None))

    return pickling.loads(data, find)


def _allocate(forms: Sequence[Form]) -> list[Tensor]:
    """Return empty tensors in huge pages, since the faults of small pages would take longer than the transfer.

    Each has a storage of its own, or ``torch.save`` of an optimizer that has taken it over would write whole blocks.
    """
    tensors, free = [], memoryview(b"")
    for dtype, shape in forms:
        size_bytes = math.prod(shape) * dtype.itemsize
        if size_bytes > len(free):
            free = host_memory.allocate(max(size_bytes, BLOCK_BYTES))
        tensors.append(torch.frombuffer(free[:size_bytes], dtype=dtype).view(shape))
        free = free[size_bytes + -size_bytes % ALIGNMENT :]
    return tensors


def _form_of(tensor: Tensor) -> Form:
    return tensor.dtype, tuple(tensor.shape)
