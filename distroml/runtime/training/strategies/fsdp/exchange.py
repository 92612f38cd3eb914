"""Sums the gradients of a fully sharded model, interleaved with the gathers of its FSDP units.

With several replicas, a running sum passes from one replica to the next, and each adds its logical shards. This
preserves the shard order, and only sums are sent between replicas. With compression, each replica rounds the sum that
it forwards.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from torch import Tensor, nn

from distroml.runtime.training.communication.collectives import summing_dtype
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.gradients.probe import GradientProbe
from distroml.runtime.training.gradients.trained_parameters import TrainedParameters
from distroml.runtime.training.strategies.fsdp.exchange_queue import Join
from distroml.runtime.training.strategies.fsdp.gathering import Gathering
from distroml.runtime.training.strategies.fsdp.unit import Unit
from distroml.runtime.training.strategies.sharding.calls import hook_graph
from distroml.runtime.training.strategies.sharding.reduce_scatter import (
    Bucket,
    ReduceScatter,
    Summed,
)
from distroml.runtime.training.strategies.sharding.side_stream import NO_WORK, Ticket
from distroml.runtime.training.strategies.sharding.sums import Key, Sums
from distroml.runtime.training.strategies.sharding.transport import Delivery, Read, Shipment

SUM_SO_FAR = -1
"""A pseudo shard number that denotes the running sum of the preceding replicas."""


class UnitExchange(ReduceScatter):
    """The reduce-scatter of FSDP gradients, which delivers the sums to all holders of each piece.

    Args:
        units: the model's units. The gradients of the first are sent last, since they may arrive at the very end, as
            those of a tied embedding do.
        by_unit: whether buckets end only at the boundaries of units.
    """

    def __init__(
        self,
        trained: TrainedParameters,
        shards: LogicalShards,
        sums: Sums,
        summed: Summed,
        advice: str,
        probe: GradientProbe,
        *,
        gathering: Gathering,
        units: Sequence[Unit],
        by_unit: bool,
    ) -> None:
        super().__init__(trained, shards, sums, summed, advice, probe)
        self._gathering, self._units = gathering, units
        # A unit's gradients come all at once, and are sent while the next one computes.
        forms = sums.pieces.forms
        sizes_bytes = [sum(forms[name].nbytes for name in unit.parameters) for unit in units[1:]]
        if not by_unit:
            self._room_bytes = max([self._room_bytes, *sizes_bytes])
        self._unit_of = (
            {name: unit for unit in units[1:] for name in unit.parameters} if by_unit else {}
        )
        self._shipments: dict[tuple[str, ...], list[Shipment]] = {}

    def follow_the_model(self) -> None:
        super().follow_the_model()
        if self._usual is None:
            # There is not enough memory for a first pass that only counts gradients.
            self._usual = Counter()
            self._shipments.clear()

    def backward(self, loss: Tensor | None, place: int, **how: Any) -> Tensor | None:
        if loss is not None:
            hook_graph(loss, (call for unit in self._units for call in unit.calls))
        return super().backward(loss, place, **how)

    def _ends_before(self, bucket: Bucket, name: str) -> bool:
        unit = self._unit_of.get(name)
        is_full = super()._ends_before(bucket, name)
        return is_full and (unit is None or bucket.names[-1] not in unit.parameters)

    def _in_order(self) -> Iterable[tuple[nn.Parameter, str]]:
        late = set(self._units[0].parameters.values())
        return sorted(super()._in_order(), key=lambda item: item[0] in late)

    def _start(self, bucket: Bucket) -> None:
        """Reduce a bucket without the base class's thread, since all ranks must order gathers and sums identically."""
        self._reduce(bucket)

    def _flush(self, buckets: Iterable[Bucket]) -> None:
        for bucket in buckets:
            self._reduce(bucket)
        self._make_room(0)
        self._gathering.queue.drain()
        self.waited_s += self._gathering.queue.take_waited_s()

    def _launch(self, ship: Callable[[], Ticket]) -> Join:
        launch = super()._launch

        def exchange() -> Join:
            self._gathering.serve_until_done()
            return launch(ship)

        return self._gathering.queue.start(exchange)

    @property
    def _reaches_buddies(self) -> bool:
        return True

    def _ship(self, bucket: Bucket, read: Read) -> Ticket:
        sums = self._sums

        def term(key: tuple[Key, Sequence[int]], place: int) -> Tensor | None:
            part, shards = key
            return sums.target(part) if shards[place] == SUM_SO_FAR else read(part, shards[place])

        names = tuple(bucket.names)
        if names not in self._shipments:
            self._shipments[names] = self._plan_shipments(names)
        for name in names:  # memory belongs to the stream that allocates it
            for part in sums.pieces.parts[name]:
                sums.target((part.piece, name))
        ticket = NO_WORK
        with sums.counted(names):
            for shipment in self._shipments[names]:
                ticket = shipment.start(term, lambda key: sums.target(key[0]))
        return ticket

    def _plan_shipments(self, names: tuple[str, ...]) -> list[Shipment]:
        turns: dict[int, list[Delivery]] = {}
        for name in names:
            for piece in self._sums.pieces.cut[name]:
                for turn, delivery in enumerate(self._route(piece, name)):
                    turns.setdefault(turn, []).append(delivery)
        return [self._sums.transport.plan(deliveries) for deliveries in turns.values()]

    def _route(self, piece: int, name: str) -> Iterable[Delivery]:
        """Yield the deliveries of one piece's gradient: one per replica, then one from the last to the other holders."""
        sums, count, rank_of = self._sums, self._shards.count, self._shards.owner_of
        sizes, dtype = sums.pieces.cut[name][piece].sizes, sums.wire_dtype(name)
        # ``data_parallel`` rounds the sum for a half-precision parameter only once, so no partial sum of it may be
        # forwarded.
        own = sums.pieces.forms[name].dtype
        width = count if summing_dtype(own) != own else len(sums.layout.holders)
        adder: tuple[int, ...] = ()
        for first in range(0, count, width):
            shards = range(first, first + width)
            key = (piece, name), (*[SUM_SO_FAR] * len(adder), *shards)
            sources, adder = (*adder, *map(rank_of, shards)), (rank_of(first + piece),)
            yield Delivery(key, sizes, dtype, sources, adder)
        others = tuple(rank for rank in sums.layout.holders[piece] if rank not in adder)
        yield Delivery(((piece, name), (SUM_SO_FAR,)), sizes, dtype, adder, others)
