"""``reduction: fast`` for sharded gradients: each micro-batch is added up at once, in whichever order is cheapest.

The ranks of a replica reduce-scatter each micro-batch, and one of them accumulates each piece's row. After the last one the
replicas add up their rows, and all holders get a copy of the result, so that they make the same update.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import pairwise

import torch
from torch import Tensor

from distroml.runtime.training.loop.strategy import RankContext
from distroml.runtime.training.step.optimizer_watch import norm_of
from distroml.runtime.training.strategies.sharding.packed.gather import pieces_by_owner
from distroml.runtime.training.strategies.sharding.packed.rows import Rows
from distroml.runtime.training.strategies.sharding.pieces import Pieces
from distroml.runtime.training.strategies.sharding.side_stream import Ticket
from distroml.runtime.training.strategies.sharding.sums import Sums
from distroml.runtime.training.strategies.sharding.transport import Delivery, Transport
from distroml.spec import Compression


class FastSums(Sums):
    """The sharded gradient sums of one generation under ``reduction: fast``.

    Args:
        micro_batches: the maximum number of micro-batches per logical shard and step.
    """

    def __init__(
        self,
        pieces: Pieces,
        transport: Transport,
        rank_context: RankContext,
        compression: Compression,
        micro_batches: int,
    ) -> None:
        super().__init__(pieces, transport, rank_context.layout, compression)
        self.line, shards, width = (
            rank_context.line,
            rank_context.shards,
            len(rank_context.layout.holders),
        )
        self.passes = shards.most * micro_batches
        """How often each bucket is added up in a step. A rank that has fewer micro-batches sends zeros."""
        self.replicas: dict[tuple[int, ...], Sequence[int]] = {}
        """A map from each replica's ranks to the rank that accumulates each piece.

        If there are fewer ranks than mesh positions, all ranks form one replica.
        """
        if shards.most == 1:
            for first in range(0, shards.count, width):
                ranks = tuple(map(shards.owner_of, range(first, first + width)))
                self.replicas[ranks] = ranks
        else:
            owners = [holders[0] for holders in rank_context.layout.holders]
            self.replicas[tuple(range(shards.world_size))] = owners

    def plan(self, names: Sequence[str]) -> list[PackedSum]:
        """Plan the sums of the parameters ``names``, one for each dtype. May wait for other ranks."""
        by_dtype: dict[torch.dtype, list[str]] = {}
        for name in names:
            by_dtype.setdefault(self.pieces.forms[name].dtype, []).append(name)
        return [PackedSum(self, same_dtype) for same_dtype in by_dtype.values()]

    def _norms_of(self, names: Sequence[str]) -> Tensor:
        """Return the norm of each gradient, combined from the norms of its shards so that no gradient is sent."""
        owned = self.layout.owned_by(self.transport.group.rank)
        squares: list[Tensor | None] = []
        for name in names:
            parts = [
                self.target((piece, name)) for piece in owned if piece in self.pieces.cut[name]
            ]
            squares.append(norm_of(parts).double().square() if parts else None)
        return self._of_all_ranks(squares).sqrt()


class PackedSum:
    """Sums the gradients of several parameters of one dtype across ranks, in a single packed buffer."""

    def __init__(self, sums: FastSums, names: Sequence[str]) -> None:
        self._sums, self._side = sums, sums.transport.side
        pieces, layout, transport = sums.pieces, sums.layout, sums.transport
        self._dtype, self._wire_dtype = pieces.forms[names[0]].dtype, sums.wire_dtype(names[0])
        order = pieces_by_owner(layout) or range(len(layout.holders))
        self._kept, self._sent = (
            Rows({name: pieces.forms[name].to(dtype) for name in names}, pieces.cut, order)
            for dtype in (self._dtype, self._wire_dtype)
        )
        self._spans = self._sent.spans()
        self._lengths = {
            piece: length_bytes // self._dtype.itemsize
            for piece, length_bytes in self._kept.length_bytes.items()
        }
        rank = transport.group.rank
        self._replica = next(ranks for ranks in sums.replicas if rank in ranks)
        adders = sums.replicas[self._replica]
        self._accumulated = [piece for piece, adder in enumerate(adders) if adder == rank]
        self._scatter = None if self._takes_one_launch() else transport.plan(self._scattering())
        chunks = list(self._chunks())
        self._merge = transport.plan(chunks) if len(sums.replicas) > 1 else None
        self._spread = transport.plan(
            chunk._replace(sources=chunk.targets, targets=layout.holders[chunk.key[0]])
            for chunk in chunks
        )
        self._totals: dict[int, Tensor] = {}
        """The row of each held piece, from the first pass of a step to its last."""

    def _takes_one_launch(self) -> bool:
        """Return whether the GPUs can reduce-scatter directly.

        NCCL's communicator spans all ranks, so if there are several replicas, each must be on a single node.
        """
        replicas, nodes = self._sums.replicas, self._sums.layout.nodes
        are_local = all(nodes[rank] == nodes[ranks[0]] for ranks in replicas for rank in ranks)
        return (
            self._sums.line is not None
            and self._sent.are_equal
            and self._wire_dtype.is_floating_point
            and all(sorted(ranks) == sorted(adders) for ranks, adders in replicas.items())
            and (len(replicas) == 1 or are_local)
        )

    def _scattering(self) -> Iterator[Delivery]:
        for ranks, adders in self._sums.replicas.items():
            for piece, adder in enumerate(adders):
                yield Delivery(piece, (self._lengths[piece],), self._wire_dtype, ranks, (adder,))

    def _chunks(self) -> Iterator[Delivery]:
        """Yield the transfers that sum across replicas, in which each replica adds up an equal chunk of every row."""
        for piece, adders in enumerate(zip(*self._sums.replicas.values(), strict=True)):
            edges = (self._lengths[piece] * at // len(adders) for at in range(len(adders) + 1))
            for adder, (begin, end) in zip(adders, pairwise(edges), strict=True):
                key = piece, slice(begin, end)
                yield Delivery(key, (end - begin,), self._wire_dtype, adders, (adder,))

    def start(self, gradients: Mapping[str, Tensor], number: int) -> Ticket:
        """Start summing the gradients of the step's micro-batch ``number``. The caller may free them immediately."""
        if number == 0:
            self._totals = self._new_rows(list(self._sums.pieces.held), self._dtype)
        buffer, arrived = self._pack(gradients), self._new_rows(self._accumulated, self._wire_dtype)
        if self._scatter is None:
            self._reduce_scatter(buffer, *arrived.values())
        else:
            self._scatter.start(lambda piece, _: self._row(buffer, piece), arrived.__getitem__)
        ticket = self._side.start(partial(_accumulate, self._totals, arrived, is_first=number == 0))
        return self._conclude(arrived) if number == self._sums.passes - 1 else ticket

    def _new_rows(self, pieces: Sequence[int], dtype: torch.dtype) -> dict[int, Tensor]:
        device = self._sums.pieces.device
        return {
            piece: torch.empty(self._lengths[piece], dtype=dtype, device=device) for piece in pieces
        }

    def _row(self, buffer: Tensor, piece: int) -> Tensor:
        return self._sent.row(buffer, piece).view(self._wire_dtype)

    def _pack(self, gradients: Mapping[str, Tensor]) -> Tensor:
        device = self._sums.pieces.device
        buffer = torch.zeros(self._sent.size_bytes, dtype=torch.uint8, device=device)
        for span in self._spans:
            if span.name in gradients:
                span.in_buffer(buffer).copy_(span.in_whole(gradients[span.name].detach()))
        return buffer

    def _reduce_scatter(self, buffer: Tensor, total: Tensor) -> None:
        line, ranks = self._sums.line, self._replica
        assert line is not None
        rows = buffer.view(self._wire_dtype).view(len(ranks), -1)
        if len(ranks) == line.world_size:
            self._side.start(partial(line.reduce_scatter_rows, rows, total))
            return
        terms = torch.empty_like(rows)

        def within_replica() -> None:
            line.enqueue(list(zip(rows, ranks, strict=True)), list(zip(terms, ranks, strict=True)))
            torch.sum(terms, dim=0, out=total)

        self._side.start(within_replica)

    def _conclude(self, scratch: Mapping[int, Tensor]) -> Ticket:
        """Give all holders the sum over the replicas, as the ``grad`` of their parts."""
        totals, self._totals = self._totals, {}
        for piece, row in totals.items():
            if len(row):
                for name, part in self._kept.parts_in(row.view(torch.uint8), piece).items():
                    self._sums.pieces.held[piece][name].grad = part
        if self._merge is not None:
            self._merge.start(partial(_chunk, totals), partial(_chunk, scratch))
        merged = totals if self._merge is None else scratch
        return self._spread.start(partial(_chunk, merged), partial(_chunk, totals))


def _accumulate(
    totals: Mapping[int, Tensor], rows: Mapping[int, Tensor], *, is_first: bool
) -> None:
    for piece, row in rows.items():
        if is_first:
            totals[piece].copy_(row)
        else:
            totals[piece].add_(row)


def _chunk(rows: Mapping[int, Tensor], key: tuple[int, slice], _term: int = 0) -> Tensor:
    piece, elements = key
    return rows[piece][elements]
