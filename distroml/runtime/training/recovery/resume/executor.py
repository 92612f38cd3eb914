"""Carries out a recovery plan on one rank, for adapter jobs and ``distroml.elastic`` scripts."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from typing import NoReturn

from distroml.model.layout.recovery_plan import (
    FromCheckpoint,
    FromPeers,
    FromScratch,
    Lost,
    RecoveryPlan,
)


class RecoveryExecutor(ABC):
    """One rank's part in a recovery. Subclasses load and transfer state, but never choose its source."""

    def execute(self, plan: RecoveryPlan) -> str:
        """Carry out ``plan``, and return the state's origin as users see it, such as ``"rank 2"``.

        All ranks must call this together, with the same plan.

        Raises:
            CollectiveBroken: a rank failed during the recovery, or the state is lost.
        """
        logging.getLogger(__name__).debug("recovery plan %s: %s", type(plan).__name__, plan.reason)
        match plan:
            case FromPeers():
                origin = self._from_peers(plan)
            case FromCheckpoint():
                origin = self._from_checkpoint(plan)
            case FromScratch():
                origin = self._from_scratch()
            case Lost():
                self._abandon(plan)
        return origin

    @abstractmethod
    def _from_peers(self, plan: FromPeers) -> str:
        """Send and receive the state that ranks are missing, and return its origin."""

    @abstractmethod
    def _from_checkpoint(self, plan: FromCheckpoint) -> str:
        """Load the state from the checkpoint, and return its origin."""

    @abstractmethod
    def _from_scratch(self) -> str:
        """Give all ranks the same initial state, and return its origin."""

    @abstractmethod
    def _abandon(self, plan: Lost) -> NoReturn:
        """Leave the generation by raising an error with the plan's reason."""
