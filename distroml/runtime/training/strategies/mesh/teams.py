"""Teams: the positions of a mesh that compute one copy of the model together.

A team's positions differ only along the ``pipeline`` and ``tensor`` axes, so a mesh has ``replica * shard`` teams. A
team's micro-batches come from the logical shards of its positions. Teams do not depend on the number of ranks, and a
rank may be in several.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from itertools import product

from distroml.model.layout.mesh import Coordinates, Mesh


@dataclass(frozen=True)
class Team:
    """The ranks that compute one copy of the model together, in one generation."""

    number: int
    readers: dict[int, int]
    """The team's logical shards in order, each mapped to the rank that reads its samples."""
    grid: list[list[int]]
    """The rank of each position, by pipeline and tensor coordinate."""

    @property
    def ranks(self) -> set[int]:
        return set(self.readers.values())

    def ranks_of(self, stage: int) -> list[int]:
        """Return the rank of each tensor slice of a stage."""
        return self.grid[stage % len(self.grid)]

    def source(self, rank: int, stage: int, other: int) -> int:
        """Return the rank of stage ``other`` from which ``rank`` of ``stage`` receives activations or gradients."""
        return self.ranks_of(other)[self.ranks_of(stage).index(rank)]

    def targets(self, rank: int, stage: int, other: int) -> set[int]:
        """Return the ranks of stage ``other`` to which ``rank`` of ``stage`` sends activations or gradients."""
        return {
            target for target in self.ranks_of(other) if self.source(target, other, stage) == rank
        }

    def routes(self, stage: int, other: int) -> set[tuple[int, int]]:
        """Return the (sender, receiver) pairs of ranks for messages from ``stage`` to stage ``other``."""
        return {(self.source(target, other, stage), target) for target in self.ranks_of(other)}


def teams_of(mesh: Mesh, rank_at: Callable[[int], int]) -> list[Team]:
    """Return all teams of a mesh, in the order in which their gradients are summed."""
    teams: list[Team] = []
    for replica, shard in product(range(mesh.replica), range(mesh.shard)):
        first = mesh.position(Coordinates(replica=replica, shard=shard))
        rows = [mesh.along("tensor", position) for position in mesh.along("pipeline", first)]
        readers = {position: rank_at(position) for row in rows for position in row}
        teams.append(
            Team(len(teams), readers, [[readers[member] for member in row] for row in rows])
        )
    return teams
