"""Plans how tensors travel between ranks in rounds of bounded size. All ranks work out the same rounds."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import chain, zip_longest
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

BLOCK_BYTES = 1024 * 1024
"""The size of the row blocks in which large tensors are sent, which stay in the CPU cache while they are summed."""
ALIGNMENT_BYTES = 16
ALL_RANKS = -1
"""The pseudo receiver rank of data that is written to shared memory."""
MAX_ROUTES = 2048
"""The size of the route cache. Every gradient bucket uses the same routes."""


class Delivery(NamedTuple):
    """A tensor to deliver to each of the ranks ``targets``: the ordered sum of one term from each of ``sources``.

    With a single source, it is a plain copy.
    """

    key: Any
    shape: tuple[int, ...]
    dtype: torch.dtype
    """The dtype in which the data is sent. Both the terms and the sum are rounded to it."""
    sources: tuple[int, ...]
    targets: tuple[int, ...]


class Block(NamedTuple):
    """A range of rows of the tensor that a ``Delivery`` describes."""

    delivery: Delivery
    rows: slice | None
    """The block's rows, or None for all."""
    shape: tuple[int, ...]
    size_bytes: int

    def of(self, whole: Tensor) -> Tensor:
        """Return this block's rows of a tensor that has the delivery's shape."""
        return whole if self.rows is None else whole[self.rows]


class BufferOffset(NamedTuple):
    """The position of a term in the buffer that is sent to, or received from, ``rank``."""

    rank: int
    offset_bytes: int


@dataclass(eq=False)
class Round:
    """One rank's sends and receives in one exchange of bounded size."""

    sends: list[tuple[Block, int, BufferOffset]] = field(default_factory=list)
    """The blocks to send, each with its term index and buffer position."""
    receives: list[tuple[Block, list[BufferOffset | None]]] = field(default_factory=list)
    """The blocks to receive, each with the buffer positions of its terms, or None for this rank's own terms."""
    sent_bytes: Counter[int] = field(default_factory=Counter)
    """The bytes sent to each rank."""
    received_bytes: Counter[int] = field(default_factory=Counter)
    """The bytes received from each rank."""
    most_bytes: int = 0
    """The buffer size that the busiest rank needs."""

    @property
    def own_bytes(self) -> int:
        """The total bytes that this rank sends and receives."""
        return self.sent_bytes.total() + self.received_bytes.total()


class _Route:
    """The buffer usage shared by all deliveries between the same ranks, precomputed to avoid a loop over the ranks."""

    def __init__(self, sources: tuple[int, ...], targets: tuple[int, ...], shared: bool) -> None:
        terms, receivers = Counter(sources), set(targets)
        copies = {}
        for source, count in terms.items():
            others = len(targets) - (source in receivers)
            copies[_outgoing(source)] = count * (min(1, others) if shared else others)
        for target in () if shared else targets:
            copies[_incoming(target)] = len(sources) - terms[target]
        self.buffers, self.copies = np.array(list(copies)), np.array(list(copies.values()))
        """The indices of the buffers involved, and the number of copies of a block in each."""
        self.fan = max(len(sources), *copies.values())
        """The most copies of a block that one rank handles."""


_route = lru_cache(MAX_ROUTES)(_Route)


def _outgoing(rank: int) -> int:
    """Return the index of a rank's send buffer."""
    return 2 * rank


def _incoming(rank: int) -> int:
    return 2 * rank + 1


def rounds_of(
    deliveries: Iterable[Delivery],
    rank: int,
    world_size: int,
    limit_bytes: int,
    *,
    shared: bool,
    on_gpu: bool = False,
) -> list[Round]:
    """Split deliveries into rounds in which no buffer exceeds ``limit_bytes``, unless single rows need more.

    Args:
        shared: whether ranks can read each other's memory, so that a term is written once for all targets.
        on_gpu: whether the tensors are on GPUs. Each block then costs a launch, so blocks are as large as a round
            allows.
    """
    rounds: list[Round] = []
    planner = None
    block_bytes = limit_bytes if on_gpu else BLOCK_BYTES
    for route, block in _in_turns(deliveries, limit_bytes, block_bytes, shared=shared):
        while planner is None or not planner.add(route, block):
            planner = _Planner(rank, world_size, limit_bytes, shared=shared)
            rounds.append(planner.round)
    return rounds


class _Planner:
    """Fills one round with blocks, up to the size limit."""

    def __init__(self, rank: int, world_size: int, limit_bytes: int, *, shared: bool) -> None:
        self._rank, self._limit_bytes, self._shared = rank, limit_bytes, shared
        self.round = Round()
        self._filled_bytes = np.zeros(2 * world_size, dtype=np.int64)
        """The bytes used in each rank's send and receive buffer."""

    def add(self, route: _Route, block: Block) -> bool:
        """Add a block to the round, and return whether it fit. The first block always fits."""
        size_bytes = -(-block.size_bytes // ALIGNMENT_BYTES) * ALIGNMENT_BYTES
        filled_bytes = self._filled_bytes[route.buffers] + route.copies * size_bytes
        most_bytes = int(filled_bytes.max())
        if most_bytes > max(self._limit_bytes, route.fan * size_bytes):
            return False
        self._send(block, size_bytes)
        if self._rank in block.delivery.targets:
            self._receive(block, size_bytes)
        self._filled_bytes[route.buffers] = filled_bytes
        self.round.most_bytes = max(self.round.most_bytes, most_bytes)
        return True

    def _send(self, block: Block, size_bytes: int) -> None:
        current, rank, sources, term = self.round, self._rank, block.delivery.sources, -1
        for earlier in range(sources.count(rank)):
            term = sources.index(rank, term + 1)
            targets = [target for target in block.delivery.targets if target != rank]
            if self._shared and targets:
                offset_bytes = self._written_bytes(rank) + earlier * size_bytes
                current.sends.append((block, term, BufferOffset(ALL_RANKS, offset_bytes)))
            for target in targets:
                if not self._shared:
                    current.sends.append(
                        (block, term, BufferOffset(target, current.sent_bytes[target]))
                    )
                current.sent_bytes[target] += size_bytes

    def _receive(self, block: Block, size_bytes: int) -> None:
        current, sources = self.round, block.delivery.sources
        offsets_bytes = {
            source: self._written_bytes(source) if self._shared else current.received_bytes[source]
            for source in sources
        }
        places: list[BufferOffset | None] = [None] * len(sources)
        for term, source in enumerate(sources):
            if source != self._rank:
                places[term] = BufferOffset(source, offsets_bytes[source])
                offsets_bytes[source] += size_bytes
                current.received_bytes[source] += size_bytes
        current.receives.append((block, places))

    def _written_bytes(self, rank: int) -> int:
        return int(self._filled_bytes[_outgoing(rank)])


def _in_turns(
    deliveries: Iterable[Delivery], limit_bytes: int, block_bytes: int, *, shared: bool
) -> Iterator[tuple[_Route, Block]]:
    """Return the deliveries' blocks, interleaved by route so that all ranks work at the same time.

    The blocks are small enough that one from each route fits into a round.
    """
    by_ends: dict[tuple[tuple[int, ...], tuple[int, ...]], list[Delivery]] = defaultdict(list)
    for delivery in deliveries:
        if delivery.targets and 0 not in delivery.shape:
            by_ends[delivery.sources, delivery.targets].append(delivery)
    queues = []
    for ends, of_route in by_ends.items():
        route = _route(*ends, shared)
        most_bytes = min(block_bytes, limit_bytes // route.fan)
        queues.append(
            [(route, block) for delivery in of_route for block in _blocks_of(delivery, most_bytes)]
        )
    return filter(None, chain.from_iterable(zip_longest(*queues)))


def _blocks_of(delivery: Delivery, most_bytes: int) -> Iterator[Block]:
    size_bytes = math.prod(delivery.shape) * delivery.dtype.itemsize
    if size_bytes <= most_bytes or not delivery.shape:
        yield Block(delivery, None, tuple(delivery.shape), size_bytes)
        return
    length, *others = delivery.shape
    row_bytes = size_bytes // length
    most = max(1, most_bytes // row_bytes)
    for begin in range(0, length, most):
        rows = min(most, length - begin)
        yield Block(delivery, slice(begin, begin + rows), (rows, *others), rows * row_bytes)
