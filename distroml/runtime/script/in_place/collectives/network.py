"""Large reductions and broadcasts of host memory over Gloo.

Each rank is responsible for one part of the tensor: it gets that part from those that send, and hands its result to all. That
takes the bytes of a ring, and unlike a ring it can add in the order of the ranks. The tensor goes in blocks, so that the links
carry the next block while a rank adds, or waits for the slowest of its peers.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor

from distroml.runtime.script.in_place.collectives.operation import Operation
from distroml.runtime.script.in_place.collectives.scratch import Scratch
from distroml.runtime.training.communication.collectives import Group, Messages, Request, Route
from distroml.runtime.training.state.values.tensor_bytes import flat_bytes

MESSAGE_BYTES = 4 * 2**20
"""Each block costs several changes of thread, which are slow on a busy host."""
MAX_BLOCKS = 16
BLOCKS_AHEAD = 2
"""Blocks that a rank sends before it waits for the first."""


class _Block(NamedTuple):
    """Each sequence has bytes for each rank."""

    sent: Sequence[Tensor]
    received: Sequence[Tensor]
    result: Sequence[Tensor]


class Network:
    """Carries one collective at a time among ``peers``.

    Args:
        name: keeps its messages apart from those of other groups.
    """

    def __init__(self, peers: Group, name: str) -> None:
        self._peers, self._number = peers, zlib.crc32(f"blocks of {name}".encode())
        self._others = [
            (peers.rank + distance) % peers.world_size for distance in range(1, peers.world_size)
        ]
        self._received = Scratch()

    def reduce(self, operation: Operation, result: Tensor) -> None:
        """Fill ``result`` with the reduction of what all ranks send."""
        blocks, rank = self._cut(operation.sent, result), self._peers.rank
        # All receives come first: Gloo announces each to its sender, and that notice would queue behind this rank's data.
        arrivals = [self._receive(block.received, 2 * at) for at, block in enumerate(blocks)]
        rest = [self._receive(block.result, 2 * at + 1) for at, block in enumerate(blocks)]
        rest += [self._send(block.sent, 2 * at) for at, block in enumerate(blocks[:BLOCKS_AHEAD])]
        for at, block in enumerate(blocks):
            arrivals[at].wait()
            if (ahead := at + BLOCKS_AHEAD) < len(blocks):
                rest.append(self._send(blocks[ahead].sent, 2 * ahead))
            operation.reduce(block.received, block.result[rank])
            rest.append(self._send([block.result[rank]] * len(block.result), 2 * at + 1))
        for request in rest:
            request.wait()

    def broadcast(self, values: Tensor, root: int) -> None:
        """Overwrite the bytes ``values`` with those of ``root``, which sends each byte only once."""
        rank = self._peers.rank
        takers = [peer for peer in range(self._peers.world_size) if peer != root]
        parts = dict(zip(takers, values.tensor_split(len(takers)), strict=True))
        if rank == root:
            self._post([(part, peer) for peer, part in parts.items()], [], 0).wait()
            return
        own = parts.pop(rank)
        rest = self._post([], [(part, peer) for peer, part in parts.items()], 0)
        self._post([], [(own, root)], 0).wait()
        self._post([(own, peer) for peer in parts], [], 0).wait()
        rest.wait()

    def _cut(self, sent: Tensor, result: Tensor) -> list[_Block]:
        rank, size = self._peers.rank, self._peers.world_size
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
        return self._peers.post(
            [message for message in sends if len(message[0])],
            [message for message in receives if len(message[0])],
            Route(self._number, tag, in_turn=False),
        )
