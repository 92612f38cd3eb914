"""Transfer of a value that contains tensors. Large tensors are striped across all ranks that hold them."""

from __future__ import annotations

import math
import pickle
import zlib
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from distroml.runtime.script.inside.restore.replay.recovery.gpus import Form, Landing
from distroml.runtime.script.inside.restore.replay.recovery.reserve import Reserve
from distroml.runtime.script.inside.state.capture import pickling
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.recovery.device_transfer import ROW_BYTES, Delivery
from distroml.runtime.training.recovery.striped_transfer import STRIPED_TENSOR_BYTES, replicate
from distroml.runtime.training.state.values.tensor_bytes import tensor_view


def send_value(
    group: RankGroup,
    value: Callable[[], object],
    holders: Sequence[int],
    targets: Sequence[int],
    delivery: Delivery,
    *,
    homes_of: Callable[[Any], Mapping[int, str]] = lambda value: {},
    landing: Landing | None = None,
    reserve: Reserve | None = None,
) -> Any:
    """Send the first holder's value to ``targets``. Return it there, and None elsewhere.

    The pickle goes over Gloo, and the tensors through the device of ``delivery``. They arrive in host memory, unless
    they have a home in ``landing``.

    Args:
        value: returns the value, and is called on the ``holders``. A holder whose large tensors differ in shape from
            the first holder's sends nothing.
        homes_of: returns the homes of the value's tensors, by their ``id``.
        reserve: the source of the host memory.

    Raises:
        CollectiveBroken: a rank is gone.
    """
    if not targets or group.rank not in (*holders, *targets):
        return None
    header, tensors = b"", list[Tensor]()
    if group.rank in holders:
        held = value()
        least_bytes = STRIPED_TENSOR_BYTES if delivery.device == CPU else ROW_BYTES
        header, tensors = _pack(held, homes_of(held), least_bytes)
    own = [len(header), zlib.crc32(repr([*map(_form_of, tensors)]).encode())]
    participants = group.sub([*holders, *targets], "recovery")
    sizes, layouts = participants.all_gather(torch.tensor(own, device="cpu")).T.tolist()
    if group.rank in (holders[0], *targets):
        buffer = bytearray(header or sizes[0])
        header_group = group.sub([holders[0], *targets], "recovery")
        header_group.broadcast(torch.frombuffer(buffer, dtype=torch.uint8), 0)
        delivery.on_progress(len(buffer))
    if group.rank in targets:
        data, forms, homes = pickle.loads(buffer)
        places: Sequence[Tensor | None] = [None] * len(forms)
        if landing is not None and delivery.device != CPU:
            places = landing.places(forms, homes, delivery.device)
        tensors = _allocate(forms, places, reserve or Reserve())
    if tensors:
        senders = [rank for index, rank in enumerate(holders) if layouts[index] == layouts[0]]
        replicate(group, tensors, senders, targets, delivery)
    return _unpack(data, tensors) if group.rank in targets else None


def _pack(value: object, homes: Mapping[int, str], least_bytes: int) -> tuple[bytes, list[Tensor]]:
    """Pickle ``value`` without the contents of tensors of ``least_bytes`` or more, and return those tensors too."""
    large: list[Tensor] = []

    def refer(obj: object) -> Hashable | None:
        if not isinstance(obj, Tensor):
            return None
        if obj.nbytes < least_bytes:
            return bytes(tensor_view(obj)) if obj.numel() else b"", *_form_of(obj)
        large.append(obj)
        return len(large) - 1

    data = pickling.dumps(value, refer)
    header = data, [*map(_form_of, large)], [homes.get(id(tensor)) for tensor in large]
    return pickle.dumps(header), large


def _unpack(data: bytes, large: list[Tensor]) -> Any:
    def find(key: Any) -> Tensor:
        if isinstance(key, int):
            return large[key]
        elements, dtype, shape = key
        return pickling.tensor_from(bytearray(elements), dtype, shape, ("cpu", None))

    return pickling.loads(data, find)


def _allocate(
    forms: Sequence[Form], places: Sequence[Tensor | None], reserve: Reserve
) -> list[Tensor]:
    """Allocate the tensors that have no place in huge pages, since faulting in small ones outlasts the transfer.

    Each tensor has its own storage; otherwise ``torch.save`` of an optimizer that uses it would write whole blocks.
    """
    return [
        torch.frombuffer(reserve.take(math.prod(shape) * dtype.itemsize), dtype=dtype).view(shape)
        if place is None
        else place
        for (dtype, shape), place in zip(forms, places, strict=True)
    ]


def _form_of(tensor: Tensor) -> Form:
    return tensor.dtype, tuple(tensor.shape)
