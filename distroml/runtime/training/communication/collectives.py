"""What every group of ranks can do, made of messages between two ranks.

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
"""Tags of messages are below this. Collectives use this number itself."""
SMALL_BYTES = 64 * 1024
"""Up to this size an all-reduce gives every rank everything, in one exchange instead of two."""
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
    """Messages between two ranks keep their order on one route, and never mix with those of another."""

    group: int
    tag: int
    in_turn: bool
    """Whether both ends come to it in the order of all their exchanges, as NCCL demands."""

    @property
    def number(self) -> int:
        """As one tag of c10d."""
        return (self.group + self.tag) % 2**31


class Request(Protocol):
    """Messages under way. Their tensors must be left alone until ``wait`` has returned."""

    def wait(self) -> None: ...


class Group(ABC):
    """Ranks that exchange contiguous tensors. Whatever waits raises ``CollectiveBroken`` when a rank is gone.

    All ranks call collectives in the same order, and both ends of a message agree on its size.
    """

    rank: int
    world_size: int
    host = ""
    """The address at which this rank listens."""
    locations: Sequence[Location] = ()
    """Of each rank; empty if they do not differ."""
    _number = 0
    _channel = ""

    @property
    def ranks(self) -> Sequence[int]:
        """The numbers that its ranks have in the generation."""
        return range(self.world_size)

    @abstractmethod
    def check(self) -> None:
        """Raise ``CollectiveBroken`` if the generation is over for this rank."""

    @abstractmethod
    def waiting(self) -> AbstractContextManager[None]:
        """Mark this rank as waiting for others, so that it is not blamed for a hang."""

    @abstractmethod
    def on(self, device: torch.device) -> Group:
        """The same ranks, for tensors on ``device``."""

    @abstractmethod
    def post(self, sends: Messages, receives: Messages, route: Route) -> Request:
        """Start messages to and from other ranks; each is a row of bytes, not empty."""

    def wait_for(self, queued: torch.Event | torch.Stream | None) -> None:
        """Wait on the host for an event, or for what is queued on a stream. None stands for work on the CPU, which is done.

        It raises if this rank was aborted meanwhile, which ends exchanges with garbage; see also ``RankGroup.confirm``.
        """
        if queued is not None:
            queued.synchronize()
        self.check()

    def confirm_with(self, others: Sequence[int]) -> None:
        """``RankGroup.confirm`` with those ranks that took part in an exchange. Only groups that can be aborted need it."""
        self.check()

    def sub(self, ranks: Sequence[int], channel: str = "") -> Group:
        """The group of ``ranks``, numbered in that order. Only they call this, and none of them waits.

        Args:
            channel: groups on different channels may be used at the same time, by different threads.
        """
        return SubGroup(self, ranks, channel or self._channel)

    @property
    def duplex(self) -> Group:
        """The same ranks, for large exchanges, which should use both directions of a link at once."""
        return self

    # --- messages ----------------------------------------------------------------------------------------------

    def send(self, values: Tensor, to: int, tag: int = 0) -> None:
        """May wait until rank ``to`` receives them."""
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
        """As ``transfer``, but for tensors on a GPU only the current stream waits, so an abort leaves garbage unnoticed."""
        request = self._start_transfer(sends, receives, tag)
        if self._channel or any(values.is_cpu for values, _ in (*sends, *receives)):
            request.wait()

    def _start_transfer(self, sends: Messages, receives: Messages, tag: int) -> Request:
        request = self.post(
            self._outside([one for one in sends if one[1] != self.rank]),
            self._outside([one for one in receives if one[1] != self.rank]),
            Route(self._number, tag, not self._channel),
        )
        sources = [_bytes(values) for values, rank in sends if rank == self.rank]
        targets = [_bytes(values) for values, rank in receives if rank == self.rank]
        for target, source in zip(targets, sources, strict=True):
            target.copy_(source)
        return request

    def _outside(self, messages: Messages) -> Messages:
        for _, rank in messages:
            if rank == self.rank or not 0 <= rank < self.world_size:
                raise ValueError(f"rank {self.rank} of {self.world_size} has no other rank {rank}")
        return [(_bytes(values), rank) for values, rank in messages if values.numel()]

    # --- collectives -------------------------------------------------------------------------------------------

    def all_gather(self, values: Tensor) -> Tensor:
        """Tensor of shape [world_size, *values.shape], in rank order."""
        output = values.new_empty((self.world_size, *values.shape))
        self.all_gather_parts(output.unbind(), values.contiguous())
        return output

    def all_gather_parts(self, parts: Sequence[Tensor], values: Tensor) -> None:
        """Fill ``parts`` with the ``values`` of each rank. Their sizes may differ."""
        self._swap([values] * self.world_size, parts)

    def all_gather_into(self, output: Tensor, copies: Tensor) -> None:
        """Fill ``output`` with what each rank has, one after the other in rank order.

        Args:
            copies: what this rank has, once for each rank, as many elements as ``output``.
        """
        self._swap(self._parts(copies), self._parts(output))

    def all_to_all(
        self, output: Tensor, values: Tensor, received: list[int], sent: list[int]
    ) -> None:
        """Exchange consecutive parts of the 1-d ``values``: ``sent[i]`` elements go to rank i, ``received[i]``
        come from it; ``output`` holds what came, in rank order."""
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
        """For rank i, ``parts[i]`` of all ranks, reduced from the first rank to the last."""
        own = parts[self.rank]
        rows = own.new_empty((self.world_size, *own.shape))
        self._swap(parts, rows.unbind())
        return reduced(rows, op)

    def barrier(self) -> None:
        """Return when each rank has come here."""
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
    """Some ranks of ``parent``, which carries their messages."""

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
    """Half precision is added up in single precision and rounded once, at the end."""
    return torch.float32 if dtype in (torch.float16, torch.bfloat16) else dtype


def reduced(rows: Tensor, op: str) -> Tensor:
    """((row 0 op row 1) op row 2) and so on."""
    total = rows[0].to(summing_dtype(rows.dtype), copy=True)
    for row in rows[1:]:
        REDUCTIONS[op](total, row, out=total)
    if op == "mean":
        total /= len(rows)
    return total.to(rows.dtype)


def _bytes(values: Tensor) -> Tensor:
    """The same memory, so that transports need not know its type."""
    if not values.is_contiguous():
        raise ValueError("only contiguous tensors can be sent and received")
    return values.detach().as_strided((values.numel(),), (1,)).view(torch.uint8)
