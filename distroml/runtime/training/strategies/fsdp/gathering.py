"""Gathers the parameters of an FSDP unit from the ranks that hold its shards to the ranks that need it.

Ranks do not always need the same units: some have more logical shards or more batches to evaluate, and a model may skip
layers. So each exchange starts with all ranks announcing which unit they need, and a rank that needs none serves the
others. Announcements go through host memory and do not wait for a GPU.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import partial

import torch
from torch import Tensor

from distroml.common.lru import trim
from distroml.runtime.training.communication.backends.nccl import DeviceGroup
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.strategies.fsdp.exchange_queue import ExchangeQueue, Join
from distroml.runtime.training.strategies.fsdp.unit import Targets
from distroml.runtime.training.strategies.sharding.packed.gather import PackedGather, PackedGathers
from distroml.runtime.training.strategies.sharding.side_stream import NO_WORK, Ticket
from distroml.runtime.training.strategies.sharding.sums import Sums
from distroml.runtime.training.strategies.sharding.transport import MAX_PLANS, Delivery, Shipment

PAUSED, DONE = -1, -2
"""Announcements in place of a unit: a rank pauses for a collective of the adapter, or needs no more units."""


class Gathering:
    """Gathers the parameters of FSDP units in one generation. Methods raise ``CollectiveBroken`` if a rank is lost.

    Args:
        units: the parameters of each unit on the meta device, in the dtypes in which they are gathered.
        line: the GPUs' group, if a unit may be gathered in a single kernel launch.
    """

    def __init__(
        self,
        units: Sequence[Mapping[str, Tensor]],
        sums: Sums,
        shards: LogicalShards,
        line: DeviceGroup | None,
    ) -> None:
        self._units, self._shards = units, shards
        self._pieces, self._transport, self._layout = sums.pieces, sums.transport, sums.layout
        self._shipments: dict[tuple[int, ...], Shipment] = {}
        """Cached plans. ``lru_cache`` would form a cycle that keeps the gradients alive until a garbage collection."""
        group = self._transport.group
        self._channel = group.sub(group.ranks, "units")
        """The group for the background thread's announcements, which must not mix with the adapter's collectives."""
        self._gathers: PackedGathers | None = None
        if line is not None:
            self._gathers = PackedGathers(
                self._pieces, self._transport, self._layout, line, self._nearest_holder
            )
        self._packed: dict[int, PackedGather | None] = {}
        self.queue = ExchangeQueue()
        self.runs_ahead = False
        """Whether the host continues before a unit has arrived. This is safe only if its work can be undone."""

    @property
    def suits_background(self) -> bool:
        """Whether a background thread should run a step's exchanges.

        This helps only over sockets. Exchanges through shared memory would compete with the computation for CPU cores.
        """
        return self._transport.uses_sockets

    def fetch(self, unit: int, targets: Targets) -> Join:
        """Start gathering a unit's full parameters, and return a function that waits for them."""
        if self.queue.is_in_background:
            targets()  # only this thread may take memory from the units' pool
        return self.queue.start(partial(self._fetch, unit, targets))

    def _fetch(self, unit: int, targets: Targets) -> Join:
        wishes = self._announce(unit)
        packed = self._packed_gather(unit) if len(set(wishes)) == 1 else None
        if packed is None:
            return partial(self._transport.side.join, self._send(wishes, targets()))
        unpack = packed.start()
        if not self.runs_ahead:
            self._transport.finish()

        def join() -> None:
            wholes = targets()
            unpack(wholes)
            for name, whole in wholes.items():
                for part in self._pieces.parts[name]:
                    whole[part.region.index].copy_(part.values.detach())

        return join

    def _packed_gather(self, unit: int) -> PackedGather | None:
        if self._gathers is not None and unit not in self._packed:
            self._packed[unit] = self._gathers.plan(self._units[unit])
        return self._packed.get(unit)

    def serve_until_done(self) -> None:
        """Serve the other ranks' gathers until all ranks have called this."""
        self._serve(DONE)

    def serve_until_paused(self) -> None:
        """Serve the other ranks' gathers until none needs a unit, so that this rank may block on something else."""
        self.queue.drain()
        self._serve(PAUSED)

    def _serve(self, until: int) -> None:
        while max(wishes := self._announce(until)) > until:
            self._send(wishes, {})

    def _announce(self, wanted: int) -> tuple[int, ...]:
        """Exchange which unit each rank needs, and return the requests in rank order."""
        with torch.inference_mode(False):  # the transport keeps its memory for training
            request = torch.tensor([wanted], device="cpu")
            line = self._channel if self.suits_background else self._transport
            return tuple(line.all_gather(request).view(-1).tolist())

    def _send(self, wishes: tuple[int, ...], into: Mapping[str, Tensor]) -> Ticket:
        if max(wishes) < 0:
            return NO_WORK
        held, cut = self._pieces.held, self._pieces.cut
        with torch.inference_mode(False):
            ticket = self._shipment_of(wishes).start(
                lambda key, _: held[key[0]][key[1]],
                lambda key: into[key[1]][cut[key[1]][key[0]].index],
            )
            if not self.runs_ahead:
                self._transport.finish()
        return ticket

    def _shipment_of(self, wishes: tuple[int, ...]) -> Shipment:
        known = self._shipments
        known[wishes] = known.pop(wishes) if wishes in known else self._plan(wishes)
        trim(known, MAX_PLANS * len(self._units))
        return known[wishes]

    def _plan(self, wishes: tuple[int, ...]) -> Shipment:
        return self._transport.plan(
            delivery
            for unit in sorted(set(wishes) - {PAUSED, DONE})
            for delivery in self._deliveries(unit, wishes)
        )

    def _deliveries(self, unit: int, wishes: Sequence[int]) -> Iterator[Delivery]:
        routes: dict[tuple[int, int], list[int]] = defaultdict(list)
        for piece in range(len(self._layout.holders)):
            for rank in (rank for rank, wish in enumerate(wishes) if wish == unit):
                routes[piece, self._nearest_holder(piece, rank)].append(rank)
        for name in self._units[unit]:
            regions, dtype = self._pieces.cut[name], self._units[unit][name].dtype
            for (piece, source), targets in routes.items():
                if piece in regions:
                    sizes = regions[piece].sizes
                    yield Delivery((piece, name), sizes, dtype, (source,), tuple(targets))

    def _nearest_holder(self, piece: int, rank: int) -> int:
        """Return the holder of ``piece`` closest to ``rank``: itself, one on its node, or the one in its replica."""
        nodes, count = self._layout.nodes, len(self._layout.holders)
        in_replica = self._shards.owner_of(self._shards.of_rank(rank)[0] // count * count + piece)
        return min(
            self._layout.holders[piece],
            key=lambda holder: (holder != rank, nodes[holder] != nodes[rank], holder != in_replica),
        )
