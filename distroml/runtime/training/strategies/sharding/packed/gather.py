"""Gathers the full values of several parameters on all GPUs in one launch. It only copies, so no rounding occurs."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial

import torch
from torch import Tensor

from distroml.model.layout.pieces import Layout
from distroml.runtime.training.communication.backends.nccl import DeviceGroup
from distroml.runtime.training.strategies.sharding.packed.rows import Rows
from distroml.runtime.training.strategies.sharding.pieces import Pieces
from distroml.runtime.training.strategies.sharding.transport import Transport

Ends = Sequence[tuple[int, int]]
"""Pieces, each with the rank at the other end of its message."""


def pieces_by_owner(layout: Layout) -> list[int] | None:
    """Return the state piece that each rank owns, in rank order, or None unless every rank owns exactly one."""
    owned = {holders[0]: piece for piece, holders in enumerate(layout.holders)}
    if not len(owned) == len(layout.holders) == len(layout.nodes):
        return None
    return [owned[rank] for rank in range(len(owned))]


class PackedGathers:
    """Plans the packed parameter gathers of one generation.

    They use NCCL's all-gather where possible, unless point-to-point messages can avoid the network, as within a
    replica.

    Args:
        source_of: a function of (piece, rank) that returns the holder which would send such a message.
    """

    def __init__(
        self,
        pieces: Pieces,
        transport: Transport,
        layout: Layout,
        line: DeviceGroup,
        source_of: Callable[[int, int], int],
    ) -> None:
        self.pieces, self.transport, self._line = pieces, transport, line
        self.held = layout.held_by(line.rank)
        nodes, all_pieces = layout.nodes, range(len(layout.holders))
        self._is_local = all(
            nodes[source_of(piece, rank)] == node
            for rank, node in enumerate(nodes)
            for piece in all_pieces
        )
        spares_network = self._is_local and len(set(nodes)) > 1
        self._by_owner = None if spares_network else pieces_by_owner(layout)
        self._order = self._by_owner or all_pieces
        self._sends: Ends = [
            (piece, rank)
            for piece in sorted(self.held)
            for rank in range(len(nodes))
            if rank not in layout.holders[piece] and source_of(piece, rank) == line.rank
        ]
        self._receives: Ends = [
            (piece, source_of(piece, line.rank)) for piece in all_pieces if piece not in self.held
        ]

    def plan(self, forms: Mapping[str, Tensor]) -> PackedGather | None:
        """Plan a gather of the parameters whose shapes and dtypes ``forms`` describes.

        Return None if neither NCCL's all-gather nor node-local messages are possible. A ``Shipment``, which relays
        between nodes, then sends less.
        """
        rows = Rows(forms, self.pieces.cut, self._order)
        if self._by_owner and rows.are_equal:
            return PackedGather(self, rows, self._all_gather)
        return PackedGather(self, rows, partial(self._send, rows)) if self._is_local else None

    def _all_gather(self, buffer: Tensor) -> None:
        self._line.all_gather_rows(buffer.view(self._line.world_size, -1))

    def _send(self, rows: Rows, buffer: Tensor) -> None:
        self._line.enqueue(
            [(rows.row(buffer, piece), rank) for piece, rank in self._sends],
            [(rows.row(buffer, piece), rank) for piece, rank in self._receives],
        )


class PackedGather:
    """One planned gather, which all ranks can start together again and again."""

    def __init__(
        self, gathers: PackedGathers, rows: Rows, launch: Callable[[Tensor], None]
    ) -> None:
        self._pieces, self._side = gathers.pieces, gathers.transport.side
        self._rows, self._launch = rows, launch
        self._spans = rows.spans(without=gathers.held)

    def start(self) -> Callable[[Mapping[str, Tensor]], None]:
        """Launch the gather on the side stream, and return a function that awaits it and fills the full tensors.

        That function skips the regions that this rank holds. They may share memory with the stored state, which the
        garbage of an aborted exchange must not overwrite.
        """
        rows = self._rows
        buffer = torch.empty(rows.size_bytes, dtype=torch.uint8, device=self._pieces.device)
        for piece, held in self._pieces.held.items():
            for name, part in rows.parts_in(rows.row(buffer, piece), piece).items():
                part.copy_(held[name].detach())
        ticket = self._side.start(partial(self._launch, buffer))

        def unpack(wholes: Mapping[str, Tensor]) -> None:
            self._side.join(ticket)
            for span in self._spans:
                span.in_whole(wholes[span.name]).copy_(span.in_buffer(buffer))

        return unpack
