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
"""Larger tensors travel in blocks of rows, which stay in the CPU cache while they are added up."""
ALIGNMENT_BYTES = 16
ALL_RANKS = -1
"""The receiver of what a rank writes into memory that all can read."""
MAX_ROUTES = 2048
"""Routes that are remembered, since each bucket of gradients takes the same ones."""


class Delivery(NamedTuple):
    """One tensor that each of ``targets`` is to get: the sum of one term from each of ``sources``, in that order."""

    key: Any
    shape: tuple[int, ...]
    dtype: torch.dtype
    """In which it travels. Terms and sum are rounded to it."""
    sources: tuple[int, ...]
    targets: tuple[int, ...]


class Block(NamedTuple):
    """Some rows of a delivery."""

    delivery: Delivery
    rows: slice | None
    """None: all."""
    shape: tuple[int, ...]
    size_bytes: int

    def of(self, whole: Tensor) -> Tensor:
        """Its rows of a tensor that has the delivery's shape."""
        return whole if self.rows is None else whole[self.rows]


class Place(NamedTuple):
    """Where a term lies within all that goes to, or comes from, another rank."""

    rank: int
    offset_bytes: int


@dataclass(eq=False)
class Round:
    """One rank's part in one exchange."""

    sends: list[tuple[Block, int, Place]] = field(default_factory=list)
    """Each with the number of the term."""
    receives: list[tuple[Block, list[Place | None]]] = field(default_factory=list)
    """Each with the places of its terms; None for this rank's own."""
    sent_bytes: Counter[int] = field(default_factory=Counter)
    """By receiver."""
    received_bytes: Counter[int] = field(default_factory=Counter)
    """By sender."""
    most_bytes: int = 0
    """The buffer size that the busiest rank needs."""

    @property
    def own_bytes(self) -> int:
        """What this rank sends and receives."""
        return self.sent_bytes.total() + self.received_bytes.total()


class _Route:
    """What the deliveries between the same ranks have in common, so that planning one takes no loop over the ranks."""

    def __init__(self, sources: tuple[int, ...], targets: tuple[int, ...], shared: bool) -> None:
        terms, receivers = Counter(sources), set(targets)
        copies = {}
        for source, count in terms.items():
            others = len(targets) - (source in receivers)
            copies[_outgoing(source)] = count * (min(1, others) if shared else others)
        for target in () if shared else targets:
            copies[_incoming(target)] = len(sources) - terms[target]
        self.buffers, self.copies = np.array(list(copies)), np.array(list(copies.values()))
        """How often a block lies in each of these buffers."""
        self.fan = max(len(sources), *copies.values())
        """The most copies of a block that one rank handles."""


_route = lru_cache(MAX_ROUTES)(_Route)


def _outgoing(rank: int) -> int:
    """The number of a rank's buffer for what it sends."""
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
    """The rounds in which no rank needs more memory than ``limit_bytes``, or than single rows take.

    Args:
        shared: ranks read each other's memory, so a term is written once for all targets.
        on_gpu: each block costs a launch, so blocks are as large as a round allows.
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
    """Fills one round."""

    def __init__(self, rank: int, world_size: int, limit_bytes: int, *, shared: bool) -> None:
        self._rank, self._limit_bytes, self._shared = rank, limit_bytes, shared
        self.round = Round()
        self._filled_bytes = np.zeros(2 * world_size, dtype=np.int64)
        """Of each buffer."""

    def add(self, route: _Route, block: Block) -> bool:
        """Add the block if it fits, as the first one always does."""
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
        this, rank, sources, term = self.round, self._rank, block.delivery.sources, -1
        for earlier in range(sources.count(rank)):
            term = sources.index(rank, term + 1)
            targets = [one for one in block.delivery.targets if one != rank]
            if self._shared and targets:
                offset_bytes = self._written_bytes(rank) + earlier * size_bytes
                this.sends.append((block, term, Place(ALL_RANKS, offset_bytes)))
            for target in targets:
                if not self._shared:
                    this.sends.append((block, term, Place(target, this.sent_bytes[target])))
                this.sent_bytes[target] += size_bytes

    def _receive(self, block: Block, size_bytes: int) -> None:
        this, sources = self.round, block.delivery.sources
        offsets_bytes = {
            one: self._written_bytes(one) if self._shared else this.received_bytes[one]
            for one in sources
        }
        places: list[Place | None] = [None] * len(sources)
        for term, source in enumerate(sources):
            if source != self._rank:
                places[term] = Place(source, offsets_bytes[source])
                offsets_bytes[source] += size_bytes
                this.received_bytes[source] += size_bytes
        this.receives.append((block, places))

    def _written_bytes(self, rank: int) -> int:
        return int(self._filled_bytes[_outgoing(rank)])


def _in_turns(
    deliveries: Iterable[Delivery], limit_bytes: int, block_bytes: int, *, shared: bool
) -> Iterator[tuple[_Route, Block]]:
    """Their blocks, mixed, and so small that one of each route fits a round: then all ranks work at the same time."""
    by_ends: dict[tuple[tuple[int, ...], tuple[int, ...]], list[Delivery]] = defaultdict(list)
    for delivery in deliveries:
        if delivery.targets and 0 not in delivery.shape:
            by_ends[delivery.sources, delivery.targets].append(delivery)
    queues = []
    for ends, some in by_ends.items():
        route = _route(*ends, shared)
        most_bytes = min(block_bytes, limit_bytes // route.fan)
        queues.append([(route, block) for one in some for block in _blocks_of(one, most_bytes)])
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
