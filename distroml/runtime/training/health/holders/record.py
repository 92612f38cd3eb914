"""A run's history of differences between the ranks' copies of the state."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum

from msgspec import Struct
from msgspec.structs import replace

from distroml.model.jobs.health import Suspect

MAX_CULPRITS = 4


class Scope(StrEnum):
    """The kinds of comparison between holders."""

    STATE = "state"
    """The bits of the state, between steps."""
    TRACE = "trace"
    """The bits of the weights that steps computed with."""
    ALIGNMENT = "alignment"
    """Approximate values, compared when ranks that round differently make their copies identical."""


class HolderRecord(Struct, frozen=True, omit_defaults=True):
    """A run's history of differences between holders.

    It is part of the run's state, and survives a rollback inside the evidence.
    """

    settled: int = 0
    """The generation of the newest rollback whose replay is over."""
    differences: int = 0
    last_step: int = 0
    """The step at which the latest difference was found."""
    culprits: tuple[Suspect, ...] = ()
    """The most recent culprits, with one entry for each time that they were wrong."""
    own: tuple[Scope, ...] = ()
    """The scopes that are no longer compared, because the job's own code makes holders differ."""

    @property
    def age(self) -> tuple[int, int, int]:
        """A key that orders the records of survivors, some of which may have missed the last change."""
        return self.settled, self.differences, len(self.own)

    @property
    def faulty_nodes(self) -> set[str]:
        nodes = [suspect.node for suspect in self.culprits]
        return {node for node in nodes if nodes.count(node) > 1}

    def compares(self, scope: Scope) -> bool:
        return scope not in self.own and Scope.STATE not in self.own

    def with_difference(self, step: int) -> HolderRecord:
        return replace(self, differences=self.differences + 1, last_step=step)

    def blaming(self, suspects: Sequence[Suspect]) -> HolderRecord:
        by_node = {suspect.node: suspect for suspect in suspects}
        return replace(self, culprits=(*self.culprits, *by_node.values())[-MAX_CULPRITS:])
