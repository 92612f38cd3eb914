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
    """An opened dataset version: its index, the source of its chunks, and its weight in a mix."""

    name: str
    """The dataset's display name, such as ``wiki@3``."""
    index: Index
    supply: Supply
    lanes: Lanes | None = None
    """The parameters of the sample order (see ``order.lanes``), or None for the default for the dataset's size."""
    weight: float = 1.0
    renumbering: dict[str, dict[int, int]] = field(default_factory=dict)
    """The mapping from stored to returned labels for each field, set by ``Dataset``."""

    @property
    def chosen_lanes(self) -> Lanes:
        return self.lanes or lanes_for(self.index.extent)

    def order(self, seed: int) -> LaneOrder:
        index, files = self.index, self.index.chunks["file"]
        digest = index.digest  # computed first, to lower peak memory
        return LaneOrder(index.ids, files, len(index.names), digest, seed, self.chosen_lanes)
