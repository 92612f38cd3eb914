"""The rule for which nodes store the history of all jobs."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from distroml.model.levels import Feature
from distroml.spec import FEW_HOSTS


class Placement(NamedTuple):
    """The cluster facts that determine which nodes store all history."""

    level: int = 1
    nodes: int = 1
    """The number of registered nodes in any status, so that an outage does not change the placement."""
    voters: Collection[str] = ()
    is_current: bool = True
    """Whether this node has caught up with its log since starting, and so knows all jobs."""

    @property
    def only_voters(self) -> bool:
        """Whether only voters store all history, while learners store just the records of their own ranks."""
        return self.level >= Feature.HISTORY_PLACEMENT and self.nodes > FEW_HOSTS

    def keeps_all(self, node: str) -> bool:
        return node in self.voters or not self.only_voters
