"""Copies and adds up tensors between the ranks of a generation, with little memory beside them.

Ranks that are all on one host write into memory that the others read, and meet at one barrier in each round. Each has two
slots and uses them in turns: a slot is written again only behind the next barrier, before which all have read it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.training.gradients.host_sum import add_up
from distroml.runtime.training.group.host_line import HostLine
from distroml.runtime.training.group.process_group import RankGroup
from distroml.runtime.training.group.shared_memory import share
from distroml.runtime.training.sharded.rounds import EVERYBODY, Block, Round, rounds_of
from distroml.runtime.training.sharded.rounds import Delivery as Delivery

HOST_ROUND_BYTES = 2 * 1024 * 1024
NETWORK_ROUND_BYTES = 8 * 1024 * 1024
HEADER_BYTES = 64
"""Holds the number of the round that is in each of a rank's slots."""
MAX_PLANS = 4
"""Plans that are worth keeping for one purpose: the parameters that have gradients may alternate from step to step."""

Read = Callable[[Any, int], Tensor | None]
"""This rank's term of a delivery, by its key and its place among the sources; None stands for zeros."""
Write = Callable[[Any], Tensor]
"""The tensor that the delivery of a key is to overwrite."""


@dataclass(frozen=True)
class Shipment:
    """Deliveries that can be carried out again and again."""

    transport: Transport
    rounds: Sequence[Round]

    def run(self, read: Read, write: Write) -> None:
        """All ranks call it together. If it raises ``CollectiveBroken``, some targets may have been written."""
        with torch.no_grad():
            for one in self.rounds:
                self.transport.carry_out(one, read, write)
        self.transport.finish()


class Transport:
    """The way between the ranks for tensors on ``device``. All ranks make the same calls, one at a time."""

    def __init__(self, group: RankGroup, device: torch.device) -> None:
        self.group, self._device = group, device
        self._may_share = device.type == "cpu" and group.world_size > 1
        self._slots: list[tuple[Tensor, ...]] = []
        self._headers: list[memoryview] = []
        self._rounds = 0
        self._scratch = torch.empty(0, dtype=torch.uint8, device=device)

    def plan(self, deliveries: Iterable[Delivery]) -> Shipment:
        """Work out the rounds of ``deliveries``. May wait for other ranks."""
        deliveries, rank = list(deliveries), self.group.rank
        if self._has_slots_of(2 * HOST_ROUND_BYTES):
            rounds = rounds_of(deliveries, rank, HOST_ROUND_BYTES, shared=True)
            if not self._has_slots_of(max((one.most_bytes for one in rounds), default=0)):
                raise self.group.break_off("sharing memory", "a rank could not map more of it")
            return Shipment(self, rounds)
        return Shipment(self, rounds_of(deliveries, rank, NETWORK_ROUND_BYTES, shared=False))

    def all_gather(self, values: Tensor) -> Tensor:
        """As the group's, for a few ``values`` in host memory."""
        world = self.group.world_size
        if world == 1 or not values.numel():
            return values.expand(world, *values.shape)
        copies = values.reshape(-1).view(torch.uint8).repeat(world)
        gathered = torch.empty_like(copies)
        HostLine.of(self.group).all_gather_into(gathered, copies)
        return gathered.view(values.dtype).view(world, *values.shape)

    def carry_out(self, this: Round, read: Read, write: Write) -> None:
        """One round."""
        arrived: Sequence[Tensor] = ()
        if this.most_bytes:
            arrived = (self._on_host if self._slots else self._over_network)(this, read)
        for block, places in this.receives:
            target = write(block.delivery.key)[block.rows]
            terms = [
                _own_term(block, term, read, self._device).to(block.delivery.dtype)
                if place is None
                else _within(arrived[place.rank], place.offset_bytes, block)
                for term, place in enumerate(places)
            ]
            if len(terms) == 1 or target.dtype == block.delivery.dtype:
                add_up(terms, target)
            else:
                total = torch.empty_like(terms[0])
                add_up(terms, total)
                target.copy_(total)

    def finish(self) -> None:
        """Wait for the GPU: an aborted exchange leaves garbage there, and raises nothing."""
        if self._device.type == "cuda":
            with self.group.waiting():
                torch.cuda.current_stream(self._device).synchronize()
        self.group.check()

    def _has_slots_of(self, size_bytes: int) -> bool:
        if self._may_share and (not self._slots or len(self._slots[0][0]) < size_bytes):
            memory = share(self.group, HEADER_BYTES + 2 * size_bytes) or []
            self._headers = [memoryview(one[:HEADER_BYTES].numpy()).cast("q") for one in memory]
            self._slots = [one[HEADER_BYTES:].split(size_bytes) for one in memory]
            self._may_share = bool(memory)
        return self._may_share

    def _on_host(self, this: Round, read: Read) -> Sequence[Tensor]:
        self._rounds += 1
        group, turn = self.group, self._rounds % 2
        self._pack(this, read, {EVERYBODY: self._slots[group.rank][turn]})
        self._headers[group.rank][turn] = self._rounds
        for rank, size_bytes in this.sent_bytes.items():
            group.count_sent(rank, size_bytes)
        HostLine.of(group).barrier()
        if any(header[turn] != self._rounds for header in self._headers):
            raise DistroMLError(
                "The workers exchanged different things at the same time. train_step must call dist.backward and "
                "optimizer.step on all of them in the same steps."
            )
        return [slots[turn] for slots in self._slots]

    def _over_network(self, this: Round, read: Read) -> Sequence[Tensor]:
        ranks = range(self.group.world_size)
        sent = [this.sent_bytes[rank] for rank in ranks]
        received = [this.received_bytes[rank] for rank in ranks]
        sizes = [sum(sent), sum(received)]
        if len(self._scratch) < sum(sizes):
            self._scratch = self._scratch.new_zeros(sum(sizes))
        outgoing, incoming = self._scratch[: sum(sizes)].split(sizes)
        self._pack(this, read, dict(enumerate(outgoing.split(sent))))
        self.group.on(self._device).all_to_all(incoming, outgoing, received, sent)
        return list(incoming.split(received))

    def _pack(self, this: Round, read: Read, memory: Mapping[int, Tensor]) -> None:
        for block, term, place in this.sends:
            own = _own_term(block, term, read, self._device)
            _within(memory[place.rank], place.offset_bytes, block).copy_(own)


def _own_term(block: Block, term: int, read: Read, device: torch.device) -> Tensor:
    values = read(block.delivery.key, term)
    if values is None:
        return torch.zeros(block.shape, dtype=block.delivery.dtype, device=device)
    return values[block.rows]


def _within(memory: Tensor, offset_bytes: int, block: Block) -> Tensor:
    flat = memory[offset_bytes : offset_bytes + block.size_bytes]
    return flat.view(block.delivery.dtype).view(block.shape)
