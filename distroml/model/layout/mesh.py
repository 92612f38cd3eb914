"""``Mesh``: a job's logical positions, arranged along four parallelism axes.

There are ``resources.workers`` positions on any number of ranks. Position i is computed by the rank that has logical
shard i. The axes with the most communication are innermost, so that their groups are adjacent and tend to share a node.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

from msgspec.structs import asdict

from distroml.spec import JobSpec
from distroml.spec.strategies import mesh_shape

Axis = Literal["replica", "pipeline", "shard", "tensor"]
AXES: Final[tuple[Axis, ...]] = ("replica", "pipeline", "shard", "tensor")
"""The mesh axes, from outermost to innermost."""


class Coordinates(NamedTuple):
    """The index of a mesh position along each axis."""

    replica: int = 0
    pipeline: int = 0
    shard: int = 0
    tensor: int = 0


@dataclass(frozen=True)
class Mesh:
    """A four-dimensional grid of logical workers (positions), given by its axis sizes.

    Positions that differ only in ``replica`` hold the same piece of the sharded state.
    """

    replica: int = 1
    shard: int = 1
    pipeline: int = 1
    tensor: int = 1

    @property
    def size(self) -> int:
        """The number of positions."""
        return self.replica * self.pieces

    @property
    def pieces(self) -> int:
        """The number of pieces into which the state is sharded. Piece i has the coordinates of position i."""
        return self.pipeline * self.shard * self.tensor

    def coordinates(self, position: int) -> Coordinates:
        return Coordinates(*(position // self._stride(axis) % getattr(self, axis) for axis in AXES))

    def position(self, coordinates: Coordinates) -> int:
        return sum(at * self._stride(axis) for axis, at in zip(AXES, coordinates, strict=True))

    def along(self, axis: Axis, position: int) -> range:
        """Return the positions that differ from ``position`` only along ``axis``, in order and including it."""
        stride = self._stride(axis)
        first = position - getattr(self.coordinates(position), axis) * stride
        return range(first, first + getattr(self, axis) * stride, stride)

    def _stride(self, axis: Axis) -> int:
        return math.prod(int(getattr(self, inner)) for inner in AXES[AXES.index(axis) + 1 :])


def mesh_of(spec: JobSpec) -> Mesh:
    """Return a job's mesh. If the strategy does not partition the model, all positions are replicas."""
    return Mesh(**asdict(mesh_shape(spec)))
