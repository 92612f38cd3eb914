"""Gathers the model's full parameters after their shards have been updated."""

from __future__ import annotations

from torch import Tensor

from distroml.model.layout.pieces import Layout
from distroml.runtime.training.strategies.sharding.pieces import Pieces
from distroml.runtime.training.strategies.sharding.transport import Delivery, Shipment, Transport


class Weights:
    """Gathers updated parameter parts into each rank's full model, for one generation."""

    def __init__(self, pieces: Pieces, transport: Transport, layout: Layout) -> None:
        self._pieces, self._transport, self._layout = pieces, transport, layout

    def gather(self) -> None:
        """Send the changed parameter shards from their owners to the ranks that do not hold them. All ranks call this.

        Raises:
            CollectiveBroken: a rank was lost. This rank's own shards are unchanged.
        """
        if changed := self._pieces.changed:
            self._send(frozenset(changed))
            changed.clear()

    def _send(self, names: frozenset[str]) -> None:
        shipment = self._transport.planned(self._plan, names)
        shipment.run(lambda key, _: self._part(key), self._part)

    def _plan(self, names: frozenset[str]) -> Shipment:
        holders, forms = self._layout.holders, self._pieces.forms
        ranks = range(self._transport.group.world_size)
        others = [tuple(rank for rank in ranks if rank not in of_piece) for of_piece in holders]
        return self._transport.plan(
            Delivery(
                (name, region.index),
                region.sizes,
                forms[name].dtype,
                holders[piece][:1],
                others[piece],
            )
            for name in sorted(names)
            for piece, region in self._pieces.cut[name].items()
        )

    def _part(self, key: tuple[str, tuple[slice, ...]]) -> Tensor:
        name, index = key
        return self._pieces.parameters[name].data[index]
