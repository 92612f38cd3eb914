"""Saving a checkpoint that no later one can replace, such as the best.

Survivors of a failure continue from memory, so a checkpoint that was being written in the background is lost for good. Here the ranks
stay at its step until it is committed. If one of them dies meanwhile, the next generation resumes at that step and saves it again.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.checkpointing.checkpointer import (
    COMMIT_POLL_S,
    WRITE_WAIT_S,
    Checkpointer,
    commit_limit_s,
)
from distroml.runtime.training.communication.backends.gloo import RankGroup

SIGN_OF_LIFE_S = 0.25


@dataclass(frozen=True)
class AwaitedSave:
    """One rank's side of a save that blocks training until the checkpoint is committed."""

    checkpointer: Checkpointer
    group: RankGroup
    all_gather: Callable[[list[float]], list[list[float]]]
    give_sign_of_life: Callable[[], None]
    """A callback that reports progress, so that a slow store is not mistaken for a hang."""

    def run(self, step: int, begin_save: Callable[[], None]) -> None:
        """Save ``step`` and wait for its commit, or log that the store has not taken it. All ranks must call this together.

        Raises:
            CollectiveBroken: another rank is gone.
        """
        if not self._save(step, begin_save) and self.group.rank == 0:
            say(
                f"the checkpoint of step {step} is not committed, because its store or the cluster fails or is too slow. Training "
                "continues, so that step may be missing from 'distroml checkpoint list' even if it is the best."
            )

    def wait_for_writers(self) -> bool:
        """Wait until no rank writes a shard, and return False if that takes too long. All ranks must call this together."""
        is_free = self._wait_until(lambda: not self.checkpointer.busy, WRITE_WAIT_S)
        return self._holds_for_all(is_free)

    def _save(self, step: int, begin_save: Callable[[], None]) -> bool:
        checkpointer = self.checkpointer
        if not self.wait_for_writers():
            return False
        begin_save()
        self._wait_until(lambda: not checkpointer.busy, WRITE_WAIT_S)
        if not self._holds_for_all(checkpointer.is_durable(step)):
            return False
        limit_s = commit_limit_s(checkpointer.shard_bytes * self.group.world_size)
        return self._holds_for_all(
            self._wait_until(lambda: checkpointer.is_committed(step), limit_s)
        )

    def _wait_until(self, condition: Callable[[], bool], limit_s: float) -> bool:
        began_s = reported_s = time.monotonic()
        while not condition():
            self.group.check()
            if (now_s := time.monotonic()) - began_s >= limit_s:
                return False
            if now_s - reported_s >= SIGN_OF_LIFE_S:
                reported_s = now_s
                self.give_sign_of_life()
            time.sleep(COMMIT_POLL_S)
        return True

    def _holds_for_all(self, holds_here: bool) -> bool:
        self.group.wait_for_slowest()
        return all(holds for (holds,) in self.all_gather([holds_here]))
