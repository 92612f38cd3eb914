"""Large reductions and broadcasts of host memory over Gloo.

Each rank owns one part of the tensor: it receives that part from the senders and sends its result to all ranks. This
transfers as many bytes as a ring, but unlike a ring it can add in rank order. The tensor is pipelined in blocks, so
that the links carry the next block while a rank adds or waits for its slowest peer.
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
    """Reductions and broadcasts among ``peers`` over point-to-point messages, one at a time.

    Args:
        name: distinguishes the messages of this group from those of other groups.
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
        """Overwrite the bytes ``values`` with those of ``root``, which sends each byte only once."""
        rank = self._peers.rank
        receivers = [peer for peer in range(self._peers.world_size) if peer != root]
        parts = dict(zip(receivers, values.tensor_split(len(receivers)), strict=True))
        if rank == root:
            self._post([(part, peer) for peer, part in parts.items()], [], 0).wait()
            return
        own = parts.pop(rank)
        pending = self._post([], [(part, peer) for peer, part in parts.items()], 0)
        self._post([], [(own, root)], 0).wait()
        self._post([(own, peer) for peer in parts], [], 0).wait()
        pending.wait()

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
