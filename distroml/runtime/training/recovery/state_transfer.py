"""Sends the furthest state to the ranks that are behind.

The holder of the furthest state sends it, in a few flat blocks of memory: to all at once, or straight
to the one rank that is missing it, as after most failures. Only the holder packs what it has.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec
import torch
from torch import Tensor

from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.control.messages import MetricRecord
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.state.serialization import from_store, to_store
from distroml.runtime.training.state.train_state import StateBlob
from distroml.runtime.training.state.values.tensor_bytes import flat_bytes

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

    @property
    def size_bytes(self) -> int:
        """Size of the tensors."""
        return sum(tensor.numel() * tensor.element_size() for tensor in self.tensors)


def pack(blob: StateBlob, step: int, records: Sequence[MetricRecord] = ()) -> PackedState:
    """What others need to have this state, without a copy of what is on the CPU.

    Raises:
        DistroMLError: something in it cannot be sent; names it.
    """
    tensors = [tensor.detach().cpu().contiguous() for tensor in blob.tensors.values()]
    header = Tensors(
        step=step,
        names=list(blob.tensors),
        dtypes=[_dtype_name(tensor.dtype) for tensor in tensors],
        shapes=[list(tensor.shape) for tensor in tensors],
        values=to_store(blob),
        records=list(records),
        regions=blob.regions,
    )
    return PackedState(msgspec.msgpack.encode(header), tensors)


def allocate(header: bytes) -> Arrived:
    """What a parcel's header describes, with tensors that are yet to be filled."""
    described = msgspec.msgpack.decode(header, type=Tensors)
    kinds = zip(described.names, described.shapes, described.dtypes, strict=True)
    tensors = {
        name: torch.empty(shape, dtype=getattr(torch, dtype)) for name, shape, dtype in kinds
    }
    blob = StateBlob(tensors, from_store(described.values), described.regions)
    return Arrived(blob, described.step, described.records)


class Transfer:
    """The transfer of one state from its holder to the ranks behind; all ranks of the group take
    part.

    The first message goes to all: how much is to come, and how the state is described.

    Args:
        behind: at least one rank, in order.
    """

    def __init__(self, group: RankGroup, source: int, behind: Sequence[int]) -> None:
        self._group, self._source, self._behind = group, source, behind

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

    def receive(self) -> Arrived:
        """Receive the state, on a rank that is behind."""
        header_bytes, _, header = self._first()
        if header_bytes > len(header):
            rest = torch.empty(header_bytes - len(header), dtype=torch.uint8)
            self._pass_on(rest)
            header += bytes(rest.numpy())
        arrived = allocate(header)
        tensors = list(arrived.blob.tensors.values())
        staging = staging_buffer(tensors, ROUND_BYTES)
        for parts in in_rounds(tensors, ROUND_BYTES):
            flat = staging[: sum(map(len, parts))]
            self._pass_on(flat)
            for part, came in zip(parts, flat.split([len(part) for part in parts]), strict=True):
                part.copy_(came)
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

    def _pass_on(self, values: Tensor) -> None:
        """Send the flat ``values`` of the holder to the ranks behind."""
        group = self._group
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


def in_rounds(tensors: Sequence[Tensor], round_bytes: int) -> Iterator[list[Tensor]]:
    """The tensors' memory as lists of byte views of at most ``round_bytes`` together."""
    parts: list[Tensor] = []
    remaining = round_bytes
    for tensor in tensors:
        left = flat_bytes(tensor)
        while len(left):
            part, left = left[:remaining], left[remaining:]
            parts.append(part)
            remaining -= len(part)
            if remaining == 0:
                yield parts
                parts, remaining = [], round_bytes
    if parts:
        yield parts


def staging_buffer(tensors: Sequence[Tensor], round_bytes: int) -> Tensor:
    """Memory for all rounds of these tensors. A new block for each round would leave the heap full of holes."""
    return torch.empty(min(round_bytes, sum(one.nbytes for one in tensors)), dtype=torch.uint8)


def joined(parts: list[Tensor], staging: Tensor) -> Tensor:
    """The bytes of a round as one tensor; in ``staging`` if they have to be copied."""
    if len(parts) <= 1:
        return parts[0] if parts else staging[:0]
    return torch.cat(parts, out=staging[: sum(map(len, parts))])


def _dtype_name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")
