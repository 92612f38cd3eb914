"""Sends the newest training state to the ranks that are behind.

The rank with the newest state sends a header, and then its small tensors packed into a few flat buffers. It broadcasts
them, or sends them directly if only one rank is behind. GPU tensors go from device to device (``device_transfer``). The
large tensors of a large state are *striped*: several holders each send a share (``striped_transfer``).
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec
import torch
from torch import Tensor

from distroml.common.decoders import decode_msgpack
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
from distroml.runtime.training.recovery.striped_transfer import STRIPED_TENSOR_BYTES, replicate
from distroml.runtime.training.state.serialization import from_store, to_store
from distroml.runtime.training.state.train_state import StateBlob

ROUND_BYTES = 16 * 1024 * 1024
"""The most bytes sent at once, which bounds the extra memory that a transfer needs."""
FIRST_BYTES = 64 * 1024
"""Size of the first message, which holds the sizes and as much of the header as fits."""
STRIPED_STATE_BYTES = 32 * 1024 * 1024
"""The smallest state for which striping is worth its extra exchanges."""
_SIZES = struct.Struct(">qq")
_HEADER_BYTES = FIRST_BYTES - _SIZES.size

Form = tuple[list[int], torch.dtype]
Memory = Callable[[Mapping[str, Form]], Mapping[str, Tensor]]
"""A callback that offers contiguous tensors to receive into, by name. A failed transfer leaves garbage in them."""


class Contents(msgspec.Struct, frozen=True, kw_only=True):
    """The tensors that are about to be sent: their names, dtypes and shapes in order, and how they travel."""

    names: list[str]
    dtypes: list[str]
    shapes: list[list[int]]
    streamed: list[str] = []
    """The names of the tensors that are sent from device to device."""
    striped: list[str] = []
    """The names of the tensors of which each sender sends a share."""
    tied: dict[str, str] = {}
    """The aliases of striped weights, each mapped to the name under which the weight is sent."""

    def forms(self) -> dict[str, Form]:
        kinds = zip(self.names, self.shapes, self.dtypes, strict=True)
        return {name: (shape, getattr(torch, dtype)) for name, shape, dtype in kinds}


class Tensors(Contents, frozen=True, kw_only=True):
    """The full header of a state transfer: ``Contents``, the step, plain values and recent metric records."""

    step: int
    values: dict[str, Any]
    records: list[MetricRecord]
    regions: dict[str, Region] = {}


class ReceivedState(NamedTuple):
    """The state that a lagging rank has received."""

    blob: StateBlob
    step: int
    records: list[MetricRecord]
    """The holder's metric records for the steps that the lagging ranks have not done."""


@dataclass(frozen=True)
class PackedState:
    """A state ready to be sent."""

    header: bytes
    tensors: list[Tensor]
    """The tensors that are sent through host memory."""
    streamed: list[Tensor]
    striped: list[Tensor] = field(default_factory=list)

    @property
    def size_bytes(self) -> int:
        """Size of the tensors in host memory."""
        return sum(tensor.numel() * tensor.element_size() for tensor in self.tensors)


class ReceiveBuffers(NamedTuple):
    """An allocated state that is about to be received, with its tensors grouped by transport."""

    arrived: ReceivedState
    tensors: list[Tensor]
    streamed: list[Tensor]
    striped: list[Tensor]


def worth_striping(
    blob: StateBlob,
    device: torch.device,
    prefixes: tuple[str, ...] = (MODEL_PREFIX, OPTIMIZER_PREFIX),
) -> list[str]:
    """Return the names of the large tensors on ``device`` to send from several ranks, or none if the state is small.

    Only names with one of ``prefixes`` qualify, because those tensors are identical on all holders.
    """
    sizes = {
        name: tensor.nbytes
        for name, tensor in blob.tensors.items()
        if tensor.nbytes >= STRIPED_TENSOR_BYTES
        and tensor.device == device
        and name.startswith(prefixes)
    }
    return list(sizes) if sum(sizes.values()) >= STRIPED_STATE_BYTES else []


def pack(
    blob: StateBlob,
    step: int,
    records: Sequence[MetricRecord] = (),
    device: torch.device = CPU,
    *,
    is_on_host: bool = False,
    striped: Collection[str] = (),
) -> PackedState:
    """Prepare a state for sending, without copying tensors that are on the CPU or streamed from ``device``.

    Args:
        is_on_host: see ``Delivery``.
        striped: the result of ``worth_striping``. This requires a ``Transfer`` with ``senders``.

    Raises:
        DistroMLError: a value in the state cannot be serialized.
    """
    large = {name: blob.tensors[name] for name in striped}
    small = {name: tensor for name, tensor in blob.tensors.items() if name not in large}
    tied = _tied_weights(large)
    large = {name: tensor for name, tensor in large.items() if name not in tied}
    # Other tensors are the adapter's or a strategy's own, which expect them back in host memory, as from a checkpoint.
    streamed = {
        name: tensor.detach()
        for name, tensor in small.items()
        if device != CPU
        and (
            is_on_host
            or (tensor.device == device and name.startswith((MODEL_PREFIX, OPTIMIZER_PREFIX)))
        )
    }
    others = [tensor for name, tensor in small.items() if name not in streamed]
    header = Tensors(
        step=step,
        names=list(blob.tensors),
        dtypes=[_dtype_name(tensor.dtype) for tensor in blob.tensors.values()],
        shapes=[list(tensor.shape) for tensor in blob.tensors.values()],
        values=to_store(blob),
        records=list(records),
        regions=blob.regions,
        streamed=list(streamed),
        striped=list(large),
        tied=tied,
    )
    tensors = [tensor.detach().cpu().contiguous() for tensor in others]
    encoded = msgspec.msgpack.encode(header)
    return PackedState(encoded, tensors, list(streamed.values()), list(large.values()))


def _tied_weights(tensors: Mapping[str, Tensor]) -> dict[str, str]:
    """Map each alias of a tied weight to its first name.

    Optimizer state is excluded, because the optimizer would keep the aliases as one tensor.
    """
    firsts: dict[object, str] = {}
    tied = {}
    for name, tensor in tensors.items():
        place = (tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype)
        if name.startswith(MODEL_PREFIX) and firsts.setdefault(place, name) != name:
            tied[name] = firsts[place]
    return tied


def allocate(
    header: bytes, device: torch.device = CPU, memory: Memory | None = None
) -> ReceiveBuffers:
    """Allocate the tensors that ``header`` describes. Striped tensors reuse ``memory`` where it offers any."""
    described = decode_msgpack(header, type=Tensors)
    forms, streamed, striped = described.forms(), described.streamed, described.striped
    allocated = dict(memory({name: forms[name] for name in striped})) if memory and striped else {}
    missing = {name: forms[name] for name in (*streamed, *striped) if name not in allocated}
    allocated |= _allocate_with_fallback(missing, device)
    allocated |= {name: allocated[first] for name, first in described.tied.items()}
    tensors = {
        name: allocated[name] if name in allocated else torch.empty(shape, dtype=dtype)
        for name, (shape, dtype) in forms.items()
    }
    blob = StateBlob(tensors, from_store(described.values), described.regions)
    return ReceiveBuffers(
        ReceivedState(blob, described.step, described.records),
        [tensor for name, tensor in tensors.items() if name not in allocated],
        [allocated[name] for name in streamed],
        [allocated[name] for name in striped],
    )


def _allocate_with_fallback(forms: Mapping[str, Form], device: torch.device) -> dict[str, Tensor]:
    """Allocate tensors on ``device``, or on the CPU if they do not fit.

    A survivor may run out of device memory, because it keeps its own state until the new one is complete.
    """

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
    """Transfers one state from its holder to the lagging ranks. All ranks of the group take part.

    The first message is broadcast, and contains the sizes and the start of the header.

    Args:
        behind: the receiving ranks in order. There must be at least one.
        senders: the ranks that send the striped tensors. If empty, nothing may be striped, and ranks of earlier
            releases can take part.
    """

    def __init__(
        self,
        group: RankGroup,
        source: int,
        behind: Sequence[int],
        delivery: Delivery = THROUGH_THE_HOST,
        senders: Sequence[int] = (),
    ) -> None:
        self._group, self._source, self._behind = group, source, behind
        self._delivery, self._senders = delivery, senders

    def send(self, parcel: PackedState) -> None:
        """Send the state, on the rank that holds it."""
        header = parcel.header
        first = bytearray(_SIZES.pack(len(header), parcel.size_bytes) + header[:_HEADER_BYTES])
        first += bytes(FIRST_BYTES - len(first))
        self._group.broadcast(torch.frombuffer(first, dtype=torch.uint8), self._source)
        if rest := bytearray(header[_HEADER_BYTES:]):
            self._pass_header(torch.frombuffer(rest, dtype=torch.uint8))
        staging = staging_buffer(parcel.tensors, ROUND_BYTES)
        for parts in in_rounds(parcel.tensors, ROUND_BYTES):
            self._pass_on(joined(parts, staging))
        self._stream(parcel.streamed)
        self._stripe(parcel.striped)

    def receive(self, memory: Memory | None = None) -> ReceivedState:
        """Receive the state, on a rank that is behind."""
        header, _ = self._receive_header()
        arrived, tensors, streamed, striped = allocate(header, self._delivery.target, memory)
        staging = staging_buffer(tensors, ROUND_BYTES)
        for parts in in_rounds(tensors, ROUND_BYTES):
            flat = staging[: sum(map(len, parts))]
            self._pass_on(flat)
            for part, received in zip(
                parts, flat.split([len(part) for part in parts]), strict=True
            ):
                part.copy_(received)
        self._stream(streamed)
        self._stripe(striped)
        return arrived

    def attend(self, own: Callable[[], StateBlob] | None = None) -> None:
        """Take part in the transfer on a rank that is neither the source nor behind.

        Args:
            own: a callback that returns this rank's state. It is called only if this rank must send a share of the
                tensors.
        """
        header, state_bytes = self._receive_header()
        full, rest = divmod(state_bytes, ROUND_BYTES)
        sizes = [ROUND_BYTES] * full + [rest] * (rest > 0)
        staging = torch.empty(0 if self._direct else max(sizes, default=0), dtype=torch.uint8)
        for size in sizes:
            self._pass_on(staging[:size])
        if self._senders and (contents := decode_msgpack(header, type=Contents)).striped:
            tensors = own().tensors if own and self._group.rank in self._senders else {}
            forms = contents.forms()
            self._stripe([_or_zeros(tensors.get(name), forms[name]) for name in contents.striped])

    def _receive_header(self) -> tuple[bytes, int]:
        """Return the header, and the number of bytes that follow through host memory.

        Without senders, only the lagging ranks are sure to receive the whole header.
        """
        first = torch.empty(FIRST_BYTES, dtype=torch.uint8)
        self._group.broadcast(first, self._source)
        data = bytes(first.numpy())
        header_bytes, state_bytes = _SIZES.unpack_from(data)
        header = data[_SIZES.size :][:header_bytes]
        if header_bytes > len(header):
            rest = torch.empty(header_bytes - len(header), dtype=torch.uint8)
            self._pass_header(rest)
            header += bytes(rest.numpy())
        return header, state_bytes

    def _pass_header(self, rest: Tensor) -> None:
        if self._senders:
            self._group.broadcast(rest, self._source)
        else:
            self._pass_on(rest)

    def _stripe(self, tensors: Sequence[Tensor]) -> None:
        if tensors:
            replicate(
                self._group,
                tensors,
                self._senders,
                self._behind,
                self._delivery,
                source=self._source,
            )
            self._group.wait_for_slowest()  # or ranks that have no part in it could time out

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


def _or_zeros(tensor: Tensor | None, form: Form) -> Tensor:
    """Return ``tensor`` if it has the shape and dtype of ``form``, or else zeros, which the source will correct."""
    shape, dtype = form
    if tensor is not None and (list(tensor.shape), tensor.dtype) == form:
        return tensor
    return torch.zeros((), dtype=dtype).expand(shape)


def _dtype_name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")
