"""Copies and sums tensors between the ranks of a generation, with little extra memory.

Ranks on a single host exchange data through shared memory, with one barrier per round. Each rank alternates between two
slots. A slot is reused only after the next barrier, by which time all ranks have read it.

On GPUs the host only queues the rounds. An aborted round leaves garbage without raising an error, so call ``finish``
before anything irreversible.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from distroml.common.lru import trim
from distroml.errors import DistroMLError
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.backends.same_host import HostLine
from distroml.runtime.training.communication.backends.shared_memory import share
from distroml.runtime.training.gradients.host_sum import add_up
from distroml.runtime.training.strategies.sharding.relays import PARTIAL_SUM, RESULT, Hop, relayed
from distroml.runtime.training.strategies.sharding.rounds import (
    ALL_RANKS,
    Block,
    BufferOffset,
    Round,
    rounds_of,
)
from distroml.runtime.training.strategies.sharding.rounds import Delivery as Delivery
from distroml.runtime.training.strategies.sharding.side_stream import SideStream, Ticket

HOST_ROUND_BYTES = 4 * 1024 * 1024
NETWORK_ROUND_BYTES = 8 * 1024 * 1024
GPU_ROUND_BYTES = 64 * 1024 * 1024
ROUND_BYTES_PER_RANK = 256 * 1024
"""The minimum size of a round per rank, so that messages do not become tiny when there are many ranks."""
OWN_MESSAGE_BYTES = 256 * 1024
"""The block size from which a separate message is cheaper than a copy into a combined one.

GPUs always use one message per rank, since NCCL can hang in a batch of hundreds (pytorch/pytorch#174288).
"""
HEADER_BYTES = 64
"""The size of the header that stores which round is in each of a rank's slots."""
MAX_PLANS = 4
"""The number of plans cached per purpose, since the parameters with gradients may alternate between steps."""

Read = Callable[[Any, int], Tensor | None]
"""A function that returns this rank's term of a delivery, given its key and source index. None means zeros."""
Write = Callable[[Any], Tensor]
"""A function that returns the tensor that a delivery overwrites, given its key."""


@dataclass(frozen=True)
class Shipment:
    """A planned set of tensor copies and sums between ranks (see ``Delivery``), which can be run repeatedly.

    All ranks make the same call together. If it raises ``CollectiveBroken``, some targets may have been written.
    """

    transport: Transport
    rounds: Sequence[Round]

    def run(self, read: Read, write: Write) -> None:
        """Run the deliveries, and wait until all ranks have confirmed their results."""
        self.enqueue(read, write)
        self.transport.finish()

    def enqueue(self, read: Read, write: Write) -> None:
        """Run the deliveries. On a GPU they are only queued on the current stream, and not confirmed."""
        self.transport.side.join()  # all rounds use the same scratch memory
        self.transport.carry_out(self.rounds, read, write)

    def start(self, read: Read, write: Write) -> Ticket:
        """Start the deliveries. On a GPU they run on the side stream until ``Transport.side`` is joined."""
        return self.transport.start(self.rounds, read, write)


class _Relay:
    """Adapts the ``Read`` and ``Write`` functions of deliveries to their relay hops, and stores the partial sums."""

    def __init__(self, read: Read, write: Write, device: torch.device) -> None:
        self._read, self._write, self._device = read, write, device
        self._partial_sums: dict[int, Tensor] = {}

    def read(self, hop: Hop, place: int) -> Tensor | None:
        term, key = hop.terms[place], hop.whole.key
        if term == PARTIAL_SUM:
            return self._partial_sums[hop.chunk]
        values = self._write(key) if term == RESULT else self._read(key, term)
        return values if values is None or hop.rows is None else values[hop.rows]

    def write(self, hop: Hop) -> Tensor:
        whole, rows = hop.whole, hop.rows
        if hop.is_result:
            return self._write(whole.key) if rows is None else self._write(whole.key)[rows]
        if hop.chunk not in self._partial_sums:
            shape = whole.shape if rows is None else (rows.stop - rows.start, *whole.shape[1:])
            memory = torch.empty(shape, dtype=whole.dtype, device=self._device)
            self._partial_sums[hop.chunk] = memory
        return self._partial_sums[hop.chunk]


class _Views:
    """Cached views of a round's terms in the send and receive buffers. A view costs as much as copying a small block."""

    def __init__(
        self, round_: Round, outgoing: Mapping[int, Tensor], incoming: Mapping[int, Tensor]
    ) -> None:
        self.outgoing = [_within(outgoing, place, block) for block, _, place in round_.sends]
        self.incoming = [
            [_within(incoming, place, block) if place else None for place in places]
            for block, places in round_.receives
        ]
        self.sent: dict[BufferOffset, Tensor] = {}
        self.received: dict[BufferOffset, Tensor] = {}
        """The receive buffers split into network messages, as ``sent`` is for the send buffers."""


class Transport:
    """Plans and runs copies and sums of tensors on ``device`` between ranks, in rounds of bounded memory.

    All ranks must make the same calls, one at a time.

    Args:
        nodes: the node of each rank. GPUs of one node have fast links, so they relay data that crosses the network.
        gpu_round_bytes: the size of a round on GPUs, if it should exceed ``GPU_ROUND_BYTES``.
    """

    def __init__(
        self,
        group: RankGroup,
        device: torch.device,
        nodes: Sequence[Hashable] = (),
        gpu_round_bytes: int = 0,
    ) -> None:
        self.group, self._device, self._nodes = group, device, nodes
        self.on_gpu = device.type != "cpu"
        self._gpu_round_bytes = gpu_round_bytes
        self.side = SideStream(device)
        self._relays = self.on_gpu and 1 < len(set(nodes)) < len(nodes)
        self._may_share = device.type == "cpu" and group.world_size > 1
        self._slots: list[tuple[Tensor, ...]] = []
        self._headers: list[memoryview] = []
        self._rounds = 0
        self._plans: dict[str, dict[frozenset[str], Sequence[Round]]] = {}
        self._scratch = torch.empty(0, dtype=torch.uint8, device=device)
        self._views: WeakKeyDictionary[Round, dict[int, _Views]] = WeakKeyDictionary()
        """The cached views of each round, by slot. They are dropped when the memory is replaced."""

    @property
    def uses_sockets(self) -> bool:
        """Whether several CPU ranks communicate over sockets. This is known once the first ``plan`` has tried shared
        memory.
        """
        return not self.on_gpu and self.group.world_size > 1 and not self._may_share

    def plan(self, deliveries: Iterable[Delivery]) -> Shipment:
        """Split ``deliveries`` into rounds of bounded size, and return the runnable plan. May wait for other ranks."""
        rank, world_size = self.group.rank, self.group.world_size
        least_bytes = world_size * ROUND_BYTES_PER_RANK
        if self.on_gpu:
            phases = relayed(deliveries, self._nodes) if self._relays else [deliveries]
            limit_bytes = max(GPU_ROUND_BYTES, self._gpu_round_bytes, least_bytes)
            by_phase = (
                rounds_of(phase, rank, world_size, limit_bytes, shared=False, on_gpu=True)
                for phase in phases
            )
            return Shipment(self, [round_ for of_phase in by_phase for round_ in of_phase])
        shared = self._has_slots_of(max(HOST_ROUND_BYTES, least_bytes))
        limit_bytes = max(HOST_ROUND_BYTES if shared else NETWORK_ROUND_BYTES, least_bytes)
        rounds = rounds_of(deliveries, rank, world_size, limit_bytes, shared=shared)
        if shared and not self._has_slots_of(
            max((round_.most_bytes for round_ in rounds), default=0)
        ):
            raise self.group.break_off("sharing memory", "a rank could not map more of it")
        return Shipment(self, rounds)

    def planned(
        self, make: Callable[[frozenset[str]], Shipment], names: frozenset[str]
    ) -> Shipment:
        """Return the shipment that the method ``make`` plans for ``names``, caching the most recently used plans.

        ``lru_cache`` would form a reference cycle that keeps a generation's memory until the next garbage collection.
        """
        known = self._plans.setdefault(make.__qualname__, {})
        known[names] = known.pop(names) if names in known else make(names).rounds
        trim(known, MAX_PLANS)
        return Shipment(self, known[names])

    def all_gather(self, values: Tensor) -> Tensor:
        """Gather a small host tensor from all ranks, through shared memory if possible."""
        world = self.group.world_size
        if world == 1 or not values.numel():
            return values.expand(world, *values.shape)
        copies = values.reshape(-1).view(torch.uint8).repeat(world)
        gathered = torch.empty_like(copies)
        HostLine.of(self.group).all_gather_into(gathered, copies)
        return gathered.view(values.dtype).view(world, *values.shape)

    def start(self, rounds: Sequence[Round], read: Read, write: Write) -> Ticket:
        """Run ``rounds`` on the side stream, and return the ticket to join."""
        if self.on_gpu:  # scratch memory belongs to the current stream
            self._reserve(max((round_.own_bytes for round_ in rounds), default=0))
        return self.side.start(partial(self.carry_out, rounds, read, write))

    def carry_out(self, rounds: Sequence[Round], read: Read, write: Write) -> None:
        """Run the rounds of a shipment. On a GPU they are only queued on the current stream."""
        if self._relays:
            relay = _Relay(read, write, self._device)
            read, write = relay.read, relay.write
        with torch.no_grad():
            for round_ in rounds:
                self._round(round_, read, write)
        self.group.check()

    def _round(self, round_: Round, read: Read, write: Write) -> None:
        views = (self._on_host if self._slots else self._over_network)(round_, read)
        for (block, _), arrived in zip(round_.receives, views.incoming, strict=True):
            target = block.of(write(block.delivery.key))
            terms = [
                self._own_term(block, term, read).to(block.delivery.dtype) if view is None else view
                for term, view in enumerate(arrived)
            ]
            if len(terms) == 1 or target.dtype == block.delivery.dtype:
                add_up(terms, target)
            else:
                total = torch.empty_like(terms[0])
                add_up(terms, total)
                target.copy_(total)

    def finish(self) -> None:
        """Wait for all exchanges so far, and confirm that they succeeded on every rank. This is a collective call."""
        self.wait()
        self.group.confirm()

    def wait(self) -> None:
        """Wait until this rank's GPU has done all that was launched."""
        if self.on_gpu:
            self.side.join()
            self.group.on(self._device).wait_for(torch.accelerator.current_stream())
        self.group.check()

    def read(self, values: Tensor) -> Tensor:
        """Wait for the GPU, and return ``values`` in host memory."""
        if not values.is_cpu:
            pinned = torch.empty_like(values, device="cpu", pin_memory=True)
            values = pinned.copy_(values, non_blocking=True)
        self.wait()
        return values

    def close(self) -> None:
        """Release the buffers, even if references to the transport remain. The group must already be closed."""
        self.side.join()
        self._slots, self._headers, self._scratch = [], [], self._scratch.new_empty(0)
        self._views.clear()

    def _reserve(self, size_bytes: int) -> None:
        if len(self._scratch) < size_bytes:
            self.side.join()
            self._views.clear()
            self._scratch = self._scratch.new_empty(0)  # so that the two never exist together
            self._scratch = self._scratch.new_zeros(size_bytes)

    def _has_slots_of(self, size_bytes: int) -> bool:
        if self._may_share and (not self._slots or len(self._slots[0][0]) < size_bytes):
            memory = share(self.group, HEADER_BYTES + 2 * size_bytes) or []
            self._headers = [
                memoryview(segment[:HEADER_BYTES].numpy()).cast("q") for segment in memory
            ]
            self._slots = [segment[HEADER_BYTES:].split(size_bytes) for segment in memory]
            self._may_share = bool(memory)
            self._views.clear()
        return self._may_share

    def _on_host(self, round_: Round, read: Read) -> _Views:
        self._rounds += 1
        group, turn = self.group, self._rounds % 2
        known = self._views.setdefault(round_, {})
        if turn not in known:
            slots = {rank: both[turn] for rank, both in enumerate(self._slots)}
            known[turn] = _Views(round_, {ALL_RANKS: slots[group.rank]}, slots)
        self._pack(round_, known[turn], read)
        self._headers[group.rank][turn] = self._rounds
        for rank, size_bytes in round_.sent_bytes.items():
            group.count_sent(rank, size_bytes)
        HostLine.of(group).barrier()
        if any(header[turn] != self._rounds for header in self._headers):
            raise DistroMLError(
                "The workers exchanged different things at the same time. train_step must call dist.backward and "
                "optimizer.step on all of them in the same steps."
            )
        return known[turn]

    def _over_network(self, round_: Round, read: Read) -> _Views:
        ranks = range(self.group.world_size)
        sent = [round_.sent_bytes[rank] for rank in ranks]
        received = [round_.received_bytes[rank] for rank in ranks]
        sizes = [sum(sent), sum(received)]
        self._reserve(sum(sizes))
        outgoing, incoming = self._scratch[: sum(sizes)].split(sizes)
        if round_ not in self._views:
            to_each = dict(enumerate(outgoing.split(sent)))
            from_each = dict(enumerate(incoming.split(received)))
            new_views = _Views(round_, to_each, from_each)
            sends = [(block, at) for block, _, at in round_.sends]
            receives = [(block, at) for block, places in round_.receives for at in places if at]
            new_views.sent = _messages(
                to_each, [entry for entry in sends if self._has_own_message(entry[0])]
            )
            new_views.received = _messages(
                from_each, [entry for entry in receives if self._has_own_message(entry[0])]
            )
            self._views[round_] = {0: new_views}
        views = self._views[round_][0]
        if round_.most_bytes:
            self._send(round_, views, read)
        return views

    def _has_own_message(self, block: Block) -> bool:
        return not self.on_gpu and block.size_bytes >= OWN_MESSAGE_BYTES

    def _send(self, round_: Round, views: _Views, read: Read) -> None:
        """Exchange a round's messages over the network, sending large terms without a copy.

        Nothing is received directly into its target, since a failed exchange may continue to write for a while.
        """
        sent = dict(views.sent)
        for (block, term, place), view in zip(round_.sends, views.outgoing, strict=True):
            own = self._own_term(block, term, read)
            is_ready = own.is_contiguous() and (own.dtype, own.device) == (view.dtype, view.device)
            if is_ready and self._has_own_message(block):
                sent[place] = own.resolve_conj()
            else:
                view.copy_(own)
        self.group.on(self._device).duplex.enqueue(
            [(values, place.rank) for place, values in sent.items()],
            [(values, place.rank) for place, values in views.received.items()],
        )

    def _pack(self, round_: Round, views: _Views, read: Read) -> None:
        for (block, term, _), view in zip(round_.sends, views.outgoing, strict=True):
            view.copy_(self._own_term(block, term, read))

    def _own_term(self, block: Block, term: int, read: Read) -> Tensor:
        values = read(block.delivery.key, term)
        if values is None:
            return torch.zeros(block.shape, dtype=block.delivery.dtype, device=self._device)
        return block.of(values)


def _messages(
    memory: Mapping[int, Tensor], placed: Iterable[tuple[Block, BufferOffset]]
) -> dict[BufferOffset, Tensor]:
    """Split each rank's buffer into messages at the edges of the ``placed`` blocks, identically on both sides."""
    cuts = {rank: {0, len(buffer)} for rank, buffer in memory.items()}
    for block, (rank, offset_bytes) in placed:
        cuts[rank] |= {offset_bytes, offset_bytes + block.size_bytes}
    return {
        BufferOffset(rank, begin): memory[rank][begin:end]
        for rank, offsets in cuts.items()
        for begin, end in pairwise(sorted(offsets))
    }


def _within(memory: Mapping[int, Tensor], place: BufferOffset, block: Block) -> Tensor:
    flat = memory[place.rank][place.offset_bytes : place.offset_bytes + block.size_bytes]
    return flat.view(block.delivery.dtype).view(block.shape)
