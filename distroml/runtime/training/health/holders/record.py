"""``HolderRecord``: what a run remembers of differences between holders."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum

from msgspec import Struct
from msgspec.structs import replace

from distroml.model.jobs.health import Suspect

MAX_CULPRITS = 4


class Scope(StrEnum):
    """What holders compare."""

    STATE = "state"
    """Bits, between steps."""
    TRACE = "trace"
    """The bits of the weights that steps computed with."""
    ALIGNMENT = "alignment"
    """Values, among ranks that round differently."""


class HolderRecord(Struct, frozen=True, omit_defaults=True):
    """Part of the run's state. A rollback takes it along in its evidence."""

    settled: int = 0
    """The generation of the newest rollback whose replay is over."""
    differences: int = 0
    last_step: int = 0
    """Where the newest was found."""
    culprits: tuple[Suspect, ...] = ()
    """The newest, once for each time that they were wrong."""
    own: tuple[Scope, ...] = ()
    """Where the job's own code makes holders differ, so that they no longer compare."""

    @property
    def age(self) -> tuple[int, int, int]:
        """Orders the records of survivors, of which some may have missed the last change."""
        return self.settled, self.differences, len(self.own)

    @property
    def faulty_nodes(self) -> set[str]:
        nodes = [one.node for one in self.culprits]
        return {node for node in nodes if nodes.count(node) > 1}

    def compares(self, scope: Scope) -> bool:
        return scope not in self.own and Scope.STATE not in self.own

    def with_difference(self, step: int) -> HolderRecord:
        return replace(self, differences=self.differences + 1, last_step=step)

    def blaming(self, suspects: Sequence[Suspect]) -> HolderRecord:
        by_node = {one.node: one for one in suspects}
        return replace(self, culprits=(*self.culprits, *by_node.values())[-MAX_CULPRITS:])
