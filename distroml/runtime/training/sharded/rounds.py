"""Plans how tensors travel between ranks in rounds of bounded size. All ranks work out the same rounds."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, zip_longest
from typing import Any, NamedTuple

import torch
from torch import Tensor

BLOCK_BYTES = 1024 * 1024
"""Larger tensors travel in blocks of rows, which stay in the processor's cache while they are added up."""
ALIGNMENT_BYTES = 16
EVERYBODY = -1
"""The receiver of what a rank writes into memory that all can read."""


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
    """What the busiest of all ranks needs room for."""


def rounds_of(
    deliveries: Iterable[Delivery], rank: int, limit_bytes: int, *, shared: bool
) -> list[Round]:
    """The rounds in which no rank needs room for much more than ``limit_bytes``.

    Args:
        shared: ranks read each other's memory, so a term is written once for all targets.
    """
    rounds: list[Round] = []
    planner = None
    for block in _in_turns(deliveries):
        if planner is None or planner.round.most_bytes >= limit_bytes:
            planner = _Planner(rank, shared=shared)
            rounds.append(planner.round)
        planner.add(block)
    return rounds


class _Planner:
    """Fills one round."""

    def __init__(self, rank: int, *, shared: bool) -> None:
        self._rank, self._shared = rank, shared
        self.round = Round()
        self._written_bytes: Counter[int] = Counter()
        self._read_bytes: Counter[int] = Counter()

    def add(self, block: Block) -> None:
        places = [self._add_term(block, term) for term in range(len(block.delivery.sources))]
        if self._rank in block.delivery.targets:
            self.round.receives.append((block, places))

    def _add_term(self, block: Block, term: int) -> Place | None:
        """Returns where this rank finds the term, if it comes from another one."""
        source, this = block.delivery.sources[term], self.round
        targets = [one for one in block.delivery.targets if one != source]
        if not targets:
            return None
        size_bytes = -(-block.size_bytes // ALIGNMENT_BYTES) * ALIGNMENT_BYTES
        offset_bytes = (self._written_bytes if self._shared else this.received_bytes)[source]
        self._make_room(source, targets, size_bytes)
        if source == self._rank:
            apart = [Place(one, this.sent_bytes[one]) for one in targets]
            places = [Place(EVERYBODY, offset_bytes)] if self._shared else apart
            this.sends += [(block, term, place) for place in places]
            this.sent_bytes.update(dict.fromkeys(targets, size_bytes))
        if self._rank not in targets:
            return None
        this.received_bytes[source] += size_bytes
        return Place(source, offset_bytes)

    def _make_room(self, source: int, targets: Sequence[int], size_bytes: int) -> None:
        self._written_bytes[source] += size_bytes * (1 if self._shared else len(targets))
        most_bytes = max(self.round.most_bytes, self._written_bytes[source])
        for target in () if self._shared else targets:
            self._read_bytes[target] += size_bytes
            most_bytes = max(most_bytes, self._read_bytes[target])
        self.round.most_bytes = most_bytes


def _in_turns(deliveries: Iterable[Delivery]) -> Iterator[Block]:
    """Their blocks, mixed so that all ranks have work in each round."""
    routes: dict[object, list[Block]] = defaultdict(list)
    for delivery in deliveries:
        if delivery.targets and 0 not in delivery.shape:
            routes[delivery.sources, delivery.targets] += _blocks_of(delivery)
    return filter(None, chain.from_iterable(zip_longest(*routes.values())))


def _blocks_of(delivery: Delivery) -> Iterator[Block]:
    size_bytes = math.prod(delivery.shape) * delivery.dtype.itemsize
    if size_bytes <= BLOCK_BYTES:
        yield Block(delivery, None, tuple(delivery.shape), size_bytes)
        return
    length, *others = delivery.shape
    row_bytes = size_bytes // length
    most = max(1, BLOCK_BYTES // row_bytes)
    for begin in range(0, length, most):
        rows = min(most, length - begin)
        yield Block(delivery, slice(begin, begin + rows), (rows, *others), rows * row_bytes)
