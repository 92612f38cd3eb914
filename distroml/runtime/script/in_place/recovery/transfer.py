"""Transfer of a value that contains tensors. Large tensors are striped across all ranks that hold them."""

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
from distroml.runtime.training.recovery.striped_transfer import STRIPED_TENSOR_BYTES, replicate
from distroml.runtime.training.state.values.tensor_bytes import ALIGNMENT, tensor_view

BLOCK_BYTES = 32 * 2**20
"""The allocation size for received tensors: large enough for huge pages, small enough to be freed soon."""

Form = tuple[torch.dtype, tuple[int, ...]]


def send_value(
    group: RankGroup,
    value: Callable[[], object],
    holders: Sequence[int],
    targets: Sequence[int],
    on_progress: Callable[[int], None],
) -> Any:
    """Send the first holder's value to ``targets``. Return it there, in host memory, and None elsewhere.

    Args:
        value: returns the value, and is called on the ``holders``. A holder whose large tensors differ in shape from
            the first holder's sends nothing.

    Raises:
        CollectiveBroken: a rank is gone.
    """
    if not targets or group.rank not in (*holders, *targets):
        return None
    header, tensors = _pack(value()) if group.rank in holders else (b"", [])
    own = [len(header), zlib.crc32(repr([*map(_form_of, tensors)]).encode())]
    participants = group.sub([*holders, *targets], "recovery")
    sizes, layouts = participants.all_gather(torch.tensor(own, device="cpu")).T.tolist()
    if group.rank in (holders[0], *targets):
        buffer = bytearray(header or sizes[0])
        header_group = group.sub([holders[0], *targets], "recovery")
        header_group.broadcast(torch.frombuffer(buffer, dtype=torch.uint8), 0)
        on_progress(len(buffer))
    if group.rank in targets:
        data, forms = pickle.loads(buffer)
        tensors = _allocate(forms)
    if tensors:
        senders = [rank for index, rank in enumerate(holders) if layouts[index] == layouts[0]]
        replicate(group, tensors, senders, targets, Delivery(on_progress=on_progress))
    return _unpack(data, tensors) if group.rank in targets else None


def _pack(value: object) -> tuple[bytes, list[Tensor]]:
    """Pickle ``value`` without the contents of large tensors, and return the pickle and those tensors."""
    large: list[Tensor] = []

    def refer(obj: object) -> Hashable | None:
        if not isinstance(obj, Tensor):
            return None
        if obj.nbytes < STRIPED_TENSOR_BYTES:
            return bytes(tensor_view(obj)) if obj.numel() else b"", *_form_of(obj)
        large.append(obj)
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
    """Allocate tensors in huge pages, because faulting in small pages would take longer than the transfer.

    Each tensor has its own storage; otherwise ``torch.save`` of an optimizer that uses it would write whole blocks.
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
