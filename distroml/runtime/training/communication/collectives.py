"""The ``Group`` interface, with collectives built from point-to-point messages.

A transport (Gloo, NCCL, MPI) only has to carry messages, and may replace collectives with its own. A subgroup has no
connections of its own: making one needs no other rank, and it ends with the generation.
"""

from __future__ import annotations

import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from distroml.model.nodes.locations import Location

TAGS = 2**20
"""The exclusive upper bound of message tags. Collectives use this value as their tag."""
SMALL_BYTES = 64 * 1024
"""The size up to which an all-reduce is one all-gather, instead of a reduce-scatter and an all-gather."""
REDUCTIONS: dict[str, Callable[..., Tensor]] = {
    "sum": torch.add,
    "mean": torch.add,
    "product": torch.mul,
    "min": torch.minimum,
    "max": torch.maximum,
}

Messages = Sequence[tuple[Tensor, int]]
"""Contiguous tensors, each with the rank at the other end."""


class Route(NamedTuple):
    """A logical channel for messages. Messages between two ranks stay in order on a route, and routes never mix."""

    group: int
    tag: int
    in_turn: bool
    """Whether both ranks post the messages in the same order relative to all other exchanges, as NCCL requires."""

    @property
    def number(self) -> int:
        """The route encoded as a single c10d tag."""
        return (self.group + self.tag) % 2**31


class Request(Protocol):
    """A handle for pending messages. Their tensors must not be touched until ``wait`` has returned."""

    def wait(self) -> None: ...


class Group(ABC):
    """A set of ranks that exchange contiguous tensors. Blocking calls raise ``CollectiveBroken`` if a rank is lost.

    All ranks call collectives in the same order, and both ends of a message agree on its size.
    """

    rank: int
    world_size: int
    host = ""
    """The address at which this rank listens."""
    locations: Sequence[Location] = ()
    """The location of each rank, or empty if all are the same."""
    _number = 0
    _channel = ""

    @property
    def ranks(self) -> Sequence[int]:
        """The members' ranks in the whole generation."""
        return range(self.world_size)

    @abstractmethod
    def check(self) -> None:
        """Raise ``CollectiveBroken`` if the generation is over for this rank."""

    @abstractmethod
    def waiting(self) -> AbstractContextManager[None]:
        """Mark this rank as waiting for others, so that it is not blamed for a hang."""

    @abstractmethod
    def on(self, device: torch.device) -> Group:
        """Return the group of the same ranks that exchanges tensors on ``device``."""

    @abstractmethod
    def post(self, sends: Messages, receives: Messages, route: Route) -> Request:
        """Start sending to and receiving from other ranks. Each message is a non-empty 1-d tensor of bytes."""

    def wait_for(self, queued: torch.Event | torch.Stream | None) -> None:
        """Block until an event, or the work queued on a stream, has finished. Pass None for CPU work.

        Raises ``CollectiveBroken`` if the group was aborted meanwhile, since aborted exchanges leave garbage in their
        outputs. See also ``RankGroup.confirm``.
        """
        if queued is not None:
            queued.synchronize()
        self.check()

    def confirm_with(self, others: Sequence[int]) -> None:
        """Confirm with ``others`` that a GPU exchange was not aborted (see ``RankGroup.confirm``).

        Only groups that can be aborted need to communicate for this.
        """
        self.check()

    def sub(self, ranks: Sequence[int], channel: str = "") -> Group:
        """Return the subgroup of ``ranks``, numbered in that order. Only its members call this, and it does not block.

        Args:
            channel: groups on different channels may be used at the same time, by different threads.
        """
        return SubGroup(self, ranks, channel or self._channel)

    @property
    def duplex(self) -> Group:
        """A group of the same ranks that uses both directions of a link at once, for large exchanges."""
        return self

    # --- messages ----------------------------------------------------------------------------------------------

    def send(self, values: Tensor, to: int, tag: int = 0) -> None:
        """Send ``values`` to rank ``to``. This may block until that rank receives them."""
        self.send_async(values, to, tag).wait()

    def recv(self, values: Tensor, source: int, tag: int = 0) -> None:
        """Overwrite ``values`` with the next message of rank ``source`` that has this tag."""
        self.recv_async(values, source, tag).wait()

    def send_async(self, values: Tensor, to: int, tag: int = 0) -> Request:
        return self.post(self._outside([(values, to)]), [], Route(self._number, tag, False))

    def recv_async(self, values: Tensor, source: int, tag: int = 0) -> Request:
        return self.post([], self._outside([(values, source)]), Route(self._number, tag, False))

    def transfer(self, sends: Messages = (), receives: Messages = (), tag: int = 0) -> None:
        """Send and receive all at once, with ranks that call ``transfer`` too. What a rank sends itself is copied."""
        self._start_transfer(sends, receives, tag).wait()

    def enqueue(self, sends: Messages = (), receives: Messages = (), tag: int = 0) -> None:
        """Queue a ``transfer``. For GPU tensors only the current stream waits, so an abort can leave garbage unnoticed."""
        request = self._start_transfer(sends, receives, tag)
        if self._channel or any(values.is_cpu for values, _ in (*sends, *receives)):
            request.wait()

    def _start_transfer(self, sends: Messages, receives: Messages, tag: int) -> Request:
        request = self.post(
            self._outside([message for message in sends if message[1] != self.rank]),
            self._outside([message for message in receives if message[1] != self.rank]),
            Route(self._number, tag, not self._channel),
        )
        sources = [_bytes(values) for values, rank in sends if rank == self.rank]
        targets = [_bytes(values) for values, rank in receives if rank == self.rank]
        for target, source in zip(targets, sources, strict=True):
            target.copy_(source)
        return request

    def _outside(self, messages: Messages) -> Messages:
        """Validate the peer ranks, and return the non-empty messages as byte views."""
        for _, rank in messages:
            if rank == self.rank or not 0 <= rank < self.world_size:
                raise ValueError(f"rank {self.rank} of {self.world_size} has no other rank {rank}")
        return [(_bytes(values), rank) for values, rank in messages if values.numel()]

    # --- collectives -------------------------------------------------------------------------------------------

    def all_gather(self, values: Tensor) -> Tensor:
        """Gather ``values`` from all ranks into a tensor [world_size, *values.shape], in rank order."""
        output = values.new_empty((self.world_size, *values.shape))
        self.all_gather_parts(output.unbind(), values.contiguous())
        return output

    def all_gather_parts(self, parts: Sequence[Tensor], values: Tensor) -> None:
        """Fill ``parts`` with the ``values`` of each rank. Their sizes may differ."""
        self._swap([values] * self.world_size, parts)

    def all_gather_into(self, output: Tensor, copies: Tensor) -> None:
        """Fill ``output`` with the data of all ranks, concatenated in rank order.

        Args:
            copies: this rank's data repeated once per rank, so that it has the size of ``output``.
        """
        self._swap(self._parts(copies), self._parts(output))

    def all_to_all(
        self, output: Tensor, values: Tensor, received: list[int], sent: list[int]
    ) -> None:
        """Send consecutive slices of the 1-d ``values`` to all ranks, and receive theirs into ``output`` in rank order.

        This rank sends ``sent[i]`` elements to rank i and receives ``received[i]`` elements from it.
        """
        self._swap(values.view(-1).split(sent), output.view(-1).split(received))

    def broadcast(self, values: Tensor, source: int) -> None:
        """Overwrite ``values`` on each rank with those of rank ``source``."""
        if self.rank == source:
            others = [rank for rank in range(self.world_size) if rank != source]
            self.transfer(sends=[(values, rank) for rank in others], tag=TAGS)
        else:
            self.transfer(receives=[(values, source)], tag=TAGS)

    def all_reduce(self, values: Tensor) -> None:
        """Sum ``values`` in place."""
        self.all_reduce_in_order(values)

    def all_reduce_in_order(self, values: Tensor, op: str = "sum") -> None:
        """Reduce ``values`` in place, from the first rank to the last: bitwise identical on any transport."""
        if values.nbytes <= SMALL_BYTES:
            values.detach().copy_(reduced(self.all_gather(values), op))
        else:
            parts = self._parts(values)
            self.all_gather_parts(parts, self.reduce_scatter(parts, op))

    def reduce_scatter(self, parts: Sequence[Tensor], op: str = "sum") -> Tensor:
        """Return on rank i the reduction of all ranks' ``parts[i]``, computed in rank order."""
        own = parts[self.rank]
        rows = own.new_empty((self.world_size, *own.shape))
        self._swap(parts, rows.unbind())
        return reduced(rows, op)

    def barrier(self) -> None:
        """Block until every rank has reached the barrier."""
        token = torch.zeros(1, device="cpu")
        self.on(token.device).all_gather(token)

    def _parts(self, values: Tensor) -> Sequence[Tensor]:
        return values.view(-1).tensor_split(self.world_size)

    def _swap(self, for_each: Sequence[Tensor], from_each: Sequence[Tensor]) -> None:
        ranks = range(self.world_size)
        self.transfer(
            list(zip(for_each, ranks, strict=True)), list(zip(from_each, ranks, strict=True)), TAGS
        )


class SubGroup(Group):
    """A subset of the ranks of ``parent`` that communicates over the parent's connections."""

    def __init__(self, parent: Group, members: Sequence[int], channel: str) -> None:
        known = {rank for rank in members if 0 <= rank < parent.world_size}
        if len(known) != len(members) or parent.rank not in known:
            raise ValueError(
                f"a group has different ranks below {parent.world_size}, and this one "
                f"({parent.rank}) among them, unlike {list(members)}"
            )
        self._parent, self._members, self._channel = parent, tuple(members), channel
        self.rank, self.world_size = self._members.index(parent.rank), len(members)
        self.host = parent.host
        self.locations = [parent.locations[rank] for rank in members] if parent.locations else ()
        self._number = zlib.crc32(repr((self.ranks, channel)).encode())

    @property
    def ranks(self) -> Sequence[int]:
        known = self._parent.ranks
        return tuple(known[member] for member in self._members)

    def check(self) -> None:
        self._parent.check()

    def waiting(self) -> AbstractContextManager[None]:
        return self._parent.waiting()

    def wait_for(self, queued: torch.Event | torch.Stream | None) -> None:
        self._parent.wait_for(queued)

    def on(self, device: torch.device) -> Group:
        parent = self._parent.on(device)
        return self if parent is self._parent else parent.sub(self._members, self._channel)

    def post(self, sends: Messages, receives: Messages, route: Route) -> Request:
        return self._parent.post(
            [(values, self._members[rank]) for values, rank in sends],
            [(values, self._members[rank]) for values, rank in receives],
            route,
        )


def summing_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype in which to sum ``dtype``: float32 for half precision, so that the sum is rounded only once."""
    return torch.float32 if dtype in (torch.float16, torch.bfloat16) else dtype


def reduced(rows: Tensor, op: str) -> Tensor:
    """Reduce ``rows`` strictly from first to last: ((row 0 op row 1) op row 2), and so on."""
    total = rows[0].to(summing_dtype(rows.dtype), copy=True)
    for row in rows[1:]:
        REDUCTIONS[op](total, row, out=total)
    if op == "mean":
        total /= len(rows)
    return total.to(rows.dtype)


def _bytes(values: Tensor) -> Tensor:
    """Return a flat uint8 view of a contiguous tensor, so that transports need not know its dtype."""
    if not values.is_contiguous():
        raise ValueError("only contiguous tensors can be sent and received")
    return values.detach().as_strided((values.numel(),), (1,)).view(torch.uint8)
