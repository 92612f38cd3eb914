"""Streams tensors from GPU to GPU in parts of bounded size, and verifies them on arrival.

An aborted exchange leaves garbage without raising an error, so tensors are received into separate memory, never into a
live state. They are accepted only if their checksum equals the sender's, which is sent through host memory.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.recovery.rounds import in_rounds, joined

DEVICE_ROUND_BYTES = 64 * 1024 * 1024
"""The most bytes in flight in each direction."""
ROW_BYTES = 4096
"""The unit of message sizes. The checksum weights each row of this size by its position."""
_MIXER = 0x5851F42D4C957F2D
"""The checksum's multiplier. It is odd, so that multiplying by it loses no bits."""


class Delivery(NamedTuple):
    """The options of a state transfer. All ranks must use the same type of device."""

    device: torch.device = CPU
    """The device whose weights and optimizer state are sent directly, bypassing host memory."""
    on_progress: Callable[[int], None] = lambda size_bytes: None
    """A callback that receives the size in bytes of each part that this rank has sent or received."""
    is_on_host: bool = False
    """Whether the state is a copy in host memory at both ends, all of which only passes through the device."""
    most_bytes: int = DEVICE_ROUND_BYTES
    """A limit on the size of each part, which reduces the device memory needed."""

    @property
    def target(self) -> torch.device:
        """The device on which streamed tensors are stored when they arrive."""
        return CPU if self.is_on_host else self.device

    @property
    def round_bytes(self) -> int:
        return min(DEVICE_ROUND_BYTES, self.most_bytes)


THROUGH_THE_HOST = Delivery()


class _Messages:
    """Packs or unpacks tensors as a sequence of messages in one staging buffer, and checksums them."""

    def __init__(self, tensors: Sequence[Tensor], device: torch.device, part_bytes: int) -> None:
        size_bytes = sum(tensor.nbytes for tensor in tensors)
        self.count = -(-size_bytes // part_bytes)
        self._rounds = in_rounds(tensors, part_bytes)
        self._parts: list[Tensor] = []
        staged_bytes = _whole_rows(min(size_bytes, part_bytes))
        self._staging = self.message = torch.zeros(staged_bytes, dtype=torch.uint8, device=device)
        self._checksum = torch.zeros(1, dtype=torch.int64, device=device)

    def advance(self) -> Tensor:
        """Move to the next message, and return its buffer."""
        self._parts = next(self._rounds)
        self.message = self._staging[: _whole_rows(sum(map(len, self._parts)))]
        return self.message

    def pack(self) -> Tensor:
        """Fill the next message from the tensors, and return it."""
        self.advance()
        if len(self._parts) > 1 and self._parts[0].device == self.message.device:
            joined(self._parts, self.message)
        else:
            for part, place in self._places():
                place.copy_(part)
        self._add_up()
        return self.message

    def unpack(self) -> None:
        """Put the message that has arrived into its tensors."""
        self._add_up()
        for part, received in self._places():
            part.copy_(received)

    def _places(self) -> Iterator[tuple[Tensor, Tensor]]:
        sizes = [len(part) for part in self._parts]
        return zip(self._parts, self.message[: sum(sizes)].split(sizes), strict=True)

    def checksum(self) -> Tensor:
        """Return the checksum of all messages so far, in host memory."""
        return self._checksum.cpu()

    def _add_up(self) -> None:
        """Add the current message to the checksum. Integer sums are identical in any order and on any GPU."""
        rows = self.message.view(-1, ROW_BYTES).view(torch.int64).sum(dim=1)
        weights = torch.arange(1, 2 * len(rows), 2, device=rows.device)
        self._checksum.mul_(_MIXER).add_((rows * weights).sum())


def relay(
    group: RankGroup, delivery: Delivery, tensors: Sequence[Tensor], chain: Sequence[int]
) -> None:
    """Copy ``tensors`` from the first rank of ``chain`` to the others. Only these ranks call this.

    Each rank forwards a part while it receives the next, so many receivers take hardly longer than one.

    Raises:
        CollectiveBroken: a rank was lost, or a checksum does not match.
    """
    if not tensors:
        return
    line, place = group.on(delivery.device), chain.index(group.rank)
    messages, after = (
        _Messages(tensors, delivery.device, delivery.round_bytes),
        chain[place + 1 :][:1],
    )
    onward: list[tuple[Tensor, int]] = []
    for _ in range(messages.count):
        if place == 0:
            line.transfer([(messages.pack(), rank) for rank in after])
        else:
            line.transfer(onward, [(messages.advance(), chain[place - 1])])
            messages.unpack()
            onward = [(messages.message.clone(), rank) for rank in after]
        delivery.on_progress(len(messages.message))
    line.transfer(onward)
    if place == 0:
        _verify(group, dict.fromkeys(chain[1:], messages), {})
    else:
        _verify(group, {}, {chain[0]: messages})


def exchange(
    group: RankGroup,
    delivery: Delivery,
    outgoing: Sequence[Sequence[Tensor]],
    incoming: Sequence[Sequence[Tensor]],
) -> None:
    """Send ``outgoing[r]`` to each rank ``r``, and receive into ``incoming[r]``. All ranks must call this.

    Raises:
        CollectiveBroken: a rank was lost, or a checksum does not match.
    """
    partners = max(1, *(sum(map(bool, side)) for side in (outgoing, incoming)))
    partners = int(group.all_gather(torch.tensor(partners)).max())
    part_bytes, line = _whole_rows(delivery.round_bytes // partners), group.on(delivery.device)
    sending, receiving = (
        {
            rank: _Messages(tensors, delivery.device, part_bytes)
            for rank, tensors in enumerate(side)
            if tensors
        }
        for side in (outgoing, incoming)
    )
    for number in range(
        max((stream.count for stream in (*sending.values(), *receiving.values())), default=0)
    ):
        sends = [(stream.pack(), rank) for rank, stream in sending.items() if number < stream.count]
        receives = [
            (stream.advance(), rank) for rank, stream in receiving.items() if number < stream.count
        ]
        line.transfer(sends, receives)
        for _, rank in receives:
            receiving[rank].unpack()
        delivery.on_progress(sum(len(message) for message, _ in (*sends, *receives)))
    _verify(group, sending, receiving)


def _verify(
    group: RankGroup, sent: Mapping[int, _Messages], received: Mapping[int, _Messages]
) -> None:
    expected = {rank: torch.empty(1, dtype=torch.int64) for rank in received}
    group.sub(group.ranks, "checksums").transfer(
        [(stream.checksum(), rank) for rank, stream in sent.items()],
        [(checksum, rank) for rank, checksum in expected.items()],
    )
    for rank, stream in received.items():
        if not stream.checksum().equal(expected[rank]):
            raise group.break_off(
                "the transfer of the state",
                f"the GPU of rank {group.rank} has other bytes than rank {rank} sent",
            )


def _whole_rows(size_bytes: int) -> int:
    return -(-size_bytes // ROW_BYTES) * ROW_BYTES
