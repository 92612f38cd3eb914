"""Large reductions, broadcasts and gathers of host memory over Gloo.

In a small group, each rank owns one part of the tensor: it receives that part from the senders and sends its result to
all ranks. This transfers as many bytes as a ring, but unlike a ring it can add in rank order. The tensor is pipelined in
blocks, so that the links carry the next block while a rank adds or waits for its slowest peer.

In a larger group, a rank talks to few others. Reductions pass from host to host, still in rank order.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Hashable, Sequence
from itertools import accumulate
from typing import NamedTuple

from torch import Tensor

from distroml.runtime.script.inside.restore.replay.collectives.operation import (
    REDUCTIONS,
    Operation,
)
from distroml.runtime.script.inside.restore.replay.collectives.peers import SMALL_GROUP, Peers
from distroml.runtime.script.inside.restore.replay.collectives.scratch import Scratch
from distroml.runtime.training.communication.collectives import Messages, Request, Route
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.communication.topology import Topology
from distroml.runtime.training.gradients.hierarchical_sum import HierarchicalSum
from distroml.runtime.training.state.values.tensor_bytes import flat_bytes

MESSAGE_BYTES = 4 * 2**20
"""The target message size. Each block costs several thread switches, which are slow on a busy host."""
MAX_BLOCKS = 16
BLOCKS_AHEAD = 2
"""The number of blocks that a rank sends before it waits for the first."""


class _Block(NamedTuple):
    """The buffers for one block of a pipelined reduction. Each sequence has one byte tensor per rank."""

    sent: Sequence[Tensor]
    received: Sequence[Tensor]
    result: Sequence[Tensor]


class Network:
    """Large collectives among ``peers`` over point-to-point messages, one at a time.

    Args:
        name: distinguishes the messages of this group from those of other groups.
    """

    def __init__(self, peers: Peers, name: str) -> None:
        self._peers, self._group = peers, peers.group
        self._rank, self._size = peers.group.rank, peers.group.world_size
        self._number = zlib.crc32(f"blocks of {name}".encode())
        self._others = [(self._rank + distance) % self._size for distance in range(1, self._size)]
        self._received = Scratch()
        self._chain: HierarchicalSum | None = None

    def reduce(self, operation: Operation, result: Tensor) -> None:
        """Fill ``result`` with the reduction of what all ranks send."""
        if not self._peers.is_small:
            self._reduce_from_host_to_host(operation, result)
            return
        blocks, rank = self._cut(operation.sent, result), self._rank
        # Post all receives first. Gloo notifies the sender of each, and that notification would queue behind this
        # rank's data.
        arrivals = [self._receive(block.received, 2 * index) for index, block in enumerate(blocks)]
        pending = [self._receive(block.result, 2 * index + 1) for index, block in enumerate(blocks)]
        pending += [
            self._send(block.sent, 2 * index) for index, block in enumerate(blocks[:BLOCKS_AHEAD])
        ]
        for index, block in enumerate(blocks):
            arrivals[index].wait()
            if (ahead := index + BLOCKS_AHEAD) < len(blocks):
                pending.append(self._send(blocks[ahead].sent, 2 * ahead))
            operation.reduce(block.received, block.result[rank])
            pending.append(self._send([block.result[rank]] * len(block.result), 2 * index + 1))
        for request in pending:
            request.wait()

    def broadcast(self, values: Tensor, root: int) -> None:
        """Overwrite the bytes ``values`` with those of ``root``. In a small group, no rank sends a byte twice."""
        if not self._peers.is_small:
            self._broadcast_down_tree(values, root)
            return
        rank = self._rank
        receivers = [peer for peer in range(self._size) if peer != root]
        parts = dict(zip(receivers, values.tensor_split(len(receivers)), strict=True))
        if rank == root:
            self._post([(part, peer) for peer, part in parts.items()], [], 0).wait()
            return
        own = parts.pop(rank)
        pending = self._post([], [(part, peer) for peer, part in parts.items()], 0)
        self._post([], [(own, root)], 0).wait()
        self._post([(own, peer) for peer in parts], [], 0).wait()
        pending.wait()

    def gather(self, sent: Tensor, result: Tensor, sizes: Sequence[int]) -> None:
        """Fill ``result`` with the bytes that all ranks send, of which ``sizes`` has the numbers.

        In a group that is not small, a rank has the parts from its own on, and doubles their number in each round.
        """
        if self._peers.is_small:
            self._group.all_gather_parts(result.split(list(sizes)), sent)
            return
        rank, size, offsets = self._rank, self._size, [0, *accumulate(sizes)]

        def parts(first: int, count: int, peer: int) -> Messages:
            spans = (first, min(first + count, size)), (0, max(0, first + count - size))
            return [(result[offsets[begin] : offsets[end]], peer) for begin, end in spans]

        result[offsets[rank] : offsets[rank + 1]] = sent
        for known in (2**power for power in range((size - 1).bit_length())):
            count, source = min(known, size - known), (rank + known) % size
            sends = parts(rank, count, (rank - known) % size)
            self._post(sends, parts(source, count, source), 0).wait()

    def _reduce_from_host_to_host(self, operation: Operation, result: Tensor) -> None:
        assert operation.reduction is not None
        if self._chain is None:
            shards = LogicalShards(self._size, self._rank, self._size)
            topology = Topology(_cells(self._peers.hosts()), shards)
            self._chain = HierarchicalSum(self._group, topology, widens=False)
        row = result.copy_(flat_bytes(operation.sent)).view(operation.sent.dtype)
        self._chain.reduce_rows(row.unsqueeze(0), add=REDUCTIONS[operation.reduction])

    def _broadcast_down_tree(self, values: Tensor, root: int) -> None:
        """Pass ``values`` down a binary tree in blocks, so that all its levels work at once."""
        at = (self._rank - root) % self._size
        parent = ((at - 1) // 2 + root) % self._size
        below = [(root + to) % self._size for to in (2 * at + 1, 2 * at + 2) if to < self._size]
        blocks = values.split(max(MESSAGE_BYTES, -(-len(values) // MAX_BLOCKS)))
        arrivals = [self._post([], [(block, parent)] if at else [], 0) for block in blocks]
        pending = []
        for block, arrival in zip(blocks, arrivals, strict=True):
            arrival.wait()
            pending.append(self._post([(block, child) for child in below], [], 0))
        for request in pending:
            request.wait()

    def _cut(self, sent: Tensor, result: Tensor) -> list[_Block]:
        rank, size = self._rank, self._size
        count = min(MAX_BLOCKS, -(-sent.nbytes // (size * MESSAGE_BYTES)))
        parts = [flat_bytes(part) for part in sent.tensor_split(count * size)]
        results = result.split([len(part) for part in parts])
        room = self._received.take(count * (size - 1) * len(parts[0])).view(count, size - 1, -1)
        blocks = []
        for rows, first in zip(room, range(0, len(parts), size), strict=True):
            own, span = parts[first + rank], slice(first, first + size)
            received = list(rows[:, : len(own)])
            received.insert(rank, own)
            blocks.append(_Block(parts[span], received, results[span]))
        return blocks

    def _send(self, by_rank: Sequence[Tensor], tag: int) -> Request:
        return self._post([(by_rank[peer], peer) for peer in self._others], [], tag)

    def _receive(self, by_rank: Sequence[Tensor], tag: int) -> Request:
        return self._post([], [(by_rank[peer], peer) for peer in self._others], tag)

    def _post(self, sends: Messages, receives: Messages, tag: int) -> Request:
        return self._group.post(
            [message for message in sends if len(message[0])],
            [message for message in receives if len(message[0])],
            Route(self._number, tag, in_turn=False),
        )


def _cells(hosts: Sequence[Hashable]) -> list[Hashable]:
    """Divide the ranks of each host evenly into small groups, and return a name for the group of each rank."""
    counts, seen = Counter(hosts), Counter[Hashable]()
    cells: list[Hashable] = []
    for host in hosts:
        cells.append((host, seen[host] * -(-counts[host] // SMALL_GROUP) // counts[host]))
        seen[host] += 1
    return cells
