"""One opened dataset, alone or as a part of a mix."""

from __future__ import annotations

from dataclasses import dataclass, field

from distroml.model.datasets.dataset import Lanes
from distroml.runtime.datasets.index import Index
from distroml.runtime.datasets.order.lanes import LaneOrder
from distroml.runtime.datasets.order.sizing import lanes_for
from distroml.runtime.datasets.stores.interface import Supply


@dataclass(frozen=True)
class Member:
    name: str
    """Such as ``wiki@3``."""
    index: Index
    supply: Supply
    lanes: Lanes | None = None
    """None: the usual ones for its size."""
    weight: float = 1.0
    renumbering: dict[str, dict[int, int]] = field(default_factory=dict)
    """By field, the labels that are read as other numbers. A ``Dataset`` sets it."""

    @property
    def chosen_lanes(self) -> Lanes:
        return self.lanes or lanes_for(self.index.extent)

    def order(self, seed: int) -> LaneOrder:
        index, files = self.index, self.index.chunks["file"]
        digest = index.digest  # first: the memory that it takes meanwhile then adds to less
        return LaneOrder(index.ids, files, len(index.names), digest, seed, self.chosen_lanes)
