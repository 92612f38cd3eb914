"""Sends the furthest state to the ranks that are behind.

The holder of the furthest state sends it, in a few flat blocks of memory: to all at once, or straight
to the one rank that is missing it, as after most failures. Only the holder packs what it has. Weights and optimizer state
that are on GPUs go their own way (``device_transfer``).
"""

from __future__ import annotations

import math
import struct
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec
import torch
from torch import Tensor

from distroml.runtime.checkpoint.format.manifest import MODEL_PREFIX, OPTIMIZER_PREFIX
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.control.messages import MetricRecord
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.recovery.device_transfer import (
    DEVICE_ROUND_BYTES,
    THROUGH_THE_HOST,
    Delivery,
    relay,
)
from distroml.runtime.training.recovery.rounds import in_rounds, joined, staging_buffer
from distroml.runtime.training.state.serialization import from_store, to_store
from distroml.runtime.training.state.train_state import StateBlob

ROUND_BYTES = 16 * 1024 * 1024
"""Sent at once: bounds the memory that a transfer needs beside the state itself."""
FIRST_BYTES = 64 * 1024
"""Size of the first message, which holds the sizes and as much of the header as fits."""
_SIZES = struct.Struct(">qq")
_HEADER_BYTES = FIRST_BYTES - _SIZES.size


class Tensors(msgspec.Struct, frozen=True):
    """What is about to be sent: names, dtypes and shapes in order; the blob's values; the step; newest records."""

    step: int
    names: list[str]
    dtypes: list[str]
    shapes: list[list[int]]
    values: dict[str, Any]
    records: list[MetricRecord]
    regions: dict[str, Region] = {}
    streamed: list[str] = []
    """The names of those that go from device to device."""


class Arrived(NamedTuple):
    """What a rank that was behind receives."""

    blob: StateBlob
    step: int
    records: list[MetricRecord]
    """The holder's metric records for the steps that the lagging ranks have not done."""


@dataclass(frozen=True)
class PackedState:
    """A state ready to be sent."""

    header: bytes
    tensors: list[Tensor]
    """In host memory."""
    streamed: list[Tensor]

    @property
    def size_bytes(self) -> int:
        """Size of the tensors in host memory."""
        return sum(tensor.numel() * tensor.element_size() for tensor in self.tensors)


class Landing(NamedTuple):
    """A state whose tensors are yet to be filled: those that come through host memory, and those that are streamed."""

    arrived: Arrived
    tensors: list[Tensor]
    streamed: list[Tensor]


def pack(
    blob: StateBlob,
    step: int,
    records: Sequence[MetricRecord] = (),
    device: torch.device = CPU,
    *,
    is_on_host: bool = False,
) -> PackedState:
    """What others need to have this state, without a copy of what is on the CPU or is streamed from ``device``.

    Args:
        is_on_host: see ``Delivery``.

    Raises:
        DistroMLError: something in it cannot be sent; names it.
    """
    # Other tensors are the adapter's or a strategy's own, which expect them back in host memory, as from a checkpoint.
    streamed = {
        name: tensor.detach()
        for name, tensor in blob.tensors.items()
        if device != CPU
        and (
            is_on_host
            or (tensor.device == device and name.startswith((MODEL_PREFIX, OPTIMIZER_PREFIX)))
        )
    }
    others = [tensor for name, tensor in blob.tensors.items() if name not in streamed]
    header = Tensors(
        step=step,
        names=list(blob.tensors),
        dtypes=[_dtype_name(tensor.dtype) for tensor in blob.tensors.values()],
        shapes=[list(tensor.shape) for tensor in blob.tensors.values()],
        values=to_store(blob),
        records=list(records),
        regions=blob.regions,
        streamed=list(streamed),
    )
    tensors = [tensor.detach().cpu().contiguous() for tensor in others]
    return PackedState(msgspec.msgpack.encode(header), tensors, list(streamed.values()))


def allocate(header: bytes, device: torch.device = CPU) -> Landing:
    """Memory for what a parcel's header describes."""
    described = msgspec.msgpack.decode(header, type=Tensors)
    kinds = zip(described.names, described.shapes, described.dtypes, strict=True)
    forms = {name: (shape, getattr(torch, dtype)) for name, shape, dtype in kinds}
    streamed = _where_there_is_room({name: forms[name] for name in described.streamed}, device)
    tensors = {
        name: streamed[name] if name in streamed else torch.empty(shape, dtype=dtype)
        for name, (shape, dtype) in forms.items()
    }
    blob = StateBlob(tensors, from_store(described.values), described.regions)
    others = [tensor for name, tensor in tensors.items() if name not in streamed]
    return Landing(Arrived(blob, described.step, described.records), others, [*streamed.values()])


def _where_there_is_room(
    forms: Mapping[str, tuple[list[int], torch.dtype]], device: torch.device
) -> dict[str, Tensor]:
    """A new process has room on its device. A survivor may not, since it keeps its own state until the other is whole."""

    def on(where: torch.device) -> dict[str, Tensor]:
        return {
            name: torch.empty(shape, dtype=dtype, device=where)
            for name, (shape, dtype) in forms.items()
        }

    size_bytes = sum(math.prod(shape) * dtype.itemsize for shape, dtype in forms.values())
    with suppress(torch.OutOfMemoryError):
        # Held meanwhile, so that there is room left for the messages in both directions.
        _reserve = torch.empty(
            2 * min(size_bytes, DEVICE_ROUND_BYTES), dtype=torch.uint8, device=device
        )
        return on(device)
    return on(CPU)


class Transfer:
    """The transfer of one state from its holder to the ranks behind; all ranks of the group take
    part.

    The first message goes to all: how much is to come, and how the state is described.

    Args:
        behind: at least one rank, in order.
    """

    def __init__(
        self,
        group: RankGroup,
        source: int,
        behind: Sequence[int],
        delivery: Delivery = THROUGH_THE_HOST,
    ) -> None:
        self._group, self._source, self._behind = group, source, behind
        self._delivery = delivery

    def send(self, parcel: PackedState) -> None:
        """Send the state, on the rank that holds it."""
        header = parcel.header
        first = bytearray(_SIZES.pack(len(header), parcel.size_bytes) + header[:_HEADER_BYTES])
        first += bytes(FIRST_BYTES - len(first))
        self._group.broadcast(torch.frombuffer(first, dtype=torch.uint8), self._source)
        if rest := bytearray(header[_HEADER_BYTES:]):
            self._pass_on(torch.frombuffer(rest, dtype=torch.uint8))
        staging = staging_buffer(parcel.tensors, ROUND_BYTES)
        for parts in in_rounds(parcel.tensors, ROUND_BYTES):
            self._pass_on(joined(parts, staging))
        self._stream(parcel.streamed)

    def receive(self) -> Arrived:
        """Receive the state, on a rank that is behind."""
        header_bytes, _, header = self._first()
        if header_bytes > len(header):
            rest = torch.empty(header_bytes - len(header), dtype=torch.uint8)
            self._pass_on(rest)
            header += bytes(rest.numpy())
        arrived, tensors, streamed = allocate(header, self._delivery.target)
        staging = staging_buffer(tensors, ROUND_BYTES)
        for parts in in_rounds(tensors, ROUND_BYTES):
            flat = staging[: sum(map(len, parts))]
            self._pass_on(flat)
            for part, came in zip(parts, flat.split([len(part) for part in parts]), strict=True):
                part.copy_(came)
        self._stream(streamed)
        return arrived

    def attend(self) -> None:
        """Take part on a rank that neither sends nor needs the state."""
        header_bytes, state_bytes, header = self._first()
        sizes = [header_bytes - len(header)] * (header_bytes > len(header))
        full, rest = divmod(state_bytes, ROUND_BYTES)
        sizes += [ROUND_BYTES] * full + [rest] * (rest > 0)
        staging = torch.empty(0 if self._direct else max(sizes, default=0), dtype=torch.uint8)
        for size in sizes:
            self._pass_on(staging[:size])

    def _first(self) -> tuple[int, int, bytes]:
        """Exchange the first message: the sizes of header and state in bytes, and the start of the
        header."""
        first = torch.empty(FIRST_BYTES, dtype=torch.uint8)
        self._group.broadcast(first, self._source)
        data = bytes(first.numpy())
        header_bytes, state_bytes = _SIZES.unpack_from(data)
        return header_bytes, state_bytes, data[_SIZES.size :][:header_bytes]

    @property
    def _direct(self) -> bool:
        return len(self._behind) == 1

    def _stream(self, tensors: Sequence[Tensor]) -> None:
        relay(self._group, self._delivery, tensors, [self._source, *self._behind])

    def _pass_on(self, values: Tensor) -> None:
        """Send the flat ``values`` of the holder to the ranks behind."""
        group = self._group
        self._delivery.on_progress(len(values))
        if not self._direct:
            group.broadcast(values, self._source)
            return
        nothing, nowhere = values.new_empty(0), [0] * group.world_size
        (target,) = self._behind
        if group.rank == self._source:
            sent = [len(values) * (rank == target) for rank in range(group.world_size)]
            group.all_to_all(nothing, values, nowhere, sent)
        elif group.rank == target:
            received = [len(values) * (rank == self._source) for rank in range(group.world_size)]
            group.all_to_all(values, nothing, received, nowhere)
        else:
            group.all_to_all(nothing, nothing, nowhere, nowhere)


def _dtype_name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")
