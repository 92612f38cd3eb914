"""Protects each committed step in the cheapest way that suits the loop: with a copy, or with a live snapshot.

A live snapshot serves until the next update begins. From then until the commit only the last copy is left: the survivors have
new weights, but not the generators and values that the lost rank would have had at the end of that step.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import torch

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.elastic.recovery.live import LiveSnapshot
from distroml.runtime.script.elastic.recovery.replicated import ReplicatedState
from distroml.runtime.script.elastic.recovery.state import State
from distroml.runtime.script.elastic.snapshots.copying import CopySchedule
from distroml.runtime.script.elastic.snapshots.snapshot import ByRank
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.device import has_room


class StepProtection:
    """Follows the steps of one process, and gives ``keeping`` a copy when one is due or a failure calls for it.

    Args:
        every: the script's own interval between copies.
        report: is given the interval when that has changed.
    """

    def __init__(
        self,
        state: State,
        keeping: ReplicatedState,
        every: int | None,
        report: Callable[[int], None],
    ) -> None:
        self._state, self._keeping, self._report = state, keeping, report
        self._schedule, self._reported = CopySchedule(every), 1
        self._live: LiveSnapshot | None = None
        self._room_bytes = 0
        """The size of leftover gradients for which the device is known to have room."""
        self.skipped_copy = False
        """Whether this process committed its last step without a copy."""

    def wants_copy(self, step_s: float) -> bool:
        """Count a step that has ended, and return whether this rank asks all to copy its result."""
        schedule = self._schedule
        schedule.stepped(step_s)
        if schedule.is_automatic and not schedule.is_due:
            self._check_room()
        if not self.skipped_copy and schedule.interval != self._reported:
            self._reported = schedule.interval
            self._report(self._reported)
        return schedule.is_due

    def commit(
        self, group: RankGroup, step: int, own: ByRank, *, copies: bool, saves: bool
    ) -> None:
        """Protect a step that all ranks have ended. They call this together, with the same flags.

        Raises:
            CollectiveBroken: a rank is gone.
        """
        keeping, self._live = self._keeping, None
        if copies or saves:
            began_s = time.monotonic()
            keeping.commit(group, step, own, saves=saves)
            self._schedule.copied(keeping.size_bytes, time.monotonic() - began_s)
        else:
            self._live = LiveSnapshot(keeping.live(group, step, own), self._state.saved_buffers())
            self._live.record_checksums(group)
        self.skipped_copy = self._live is not None

    def after_sum(self, group: RankGroup) -> None:
        """Act on the end of an exchange of gradients, before the script can update anything with them."""
        if group.broken:
            self.rescue()
        elif self.skipped_copy and (self._live is None or self._live.was_written()):
            self._copy_always(
                "the loop changes weights or leftover gradients in place before its last backward()"
            )

    def before_update(self, group: RankGroup) -> None:
        """Give up the live snapshot, which also frees the gradients of the step before."""
        if torch.compiler.is_compiling():
            return  # the checksums notice such an update
        if group.broken:
            self.rescue()
        self._live = None

    def rescue(self) -> None:
        """Copy the live snapshot if it is still intact, since the present step will not be committed."""
        live, self._live = self._live, None
        if live is not None and live.is_intact():
            self._keeping.keep_copy_of(live.snapshot)

    def close(self) -> None:
        self._live = None
        self._keeping.close()

    def _check_room(self) -> None:
        """Copy always if the device cannot hold the leftover gradients, which a live snapshot keeps beyond ``zero_grad``."""
        state = self._state
        left = (parameter for parameter in state.parameters if parameter.grad is not None)
        size_bytes = sum(parameter.nbytes for parameter in left)
        # Twice, as a margin for later steps that need more than those so far.
        if size_bytes <= self._room_bytes or has_room(state.device, 2 * size_bytes):
            self._room_bytes = max(self._room_bytes, size_bytes)
        else:
            self._copy_always("the GPU has no room to keep the gradients that a step leaves")

    def _copy_always(self, reason: str) -> None:
        if self._schedule.is_automatic:
            self._schedule.copy_always()
            say(
                f"distroml: the state is copied after every step, since {reason}. For faster steps, end each with "
                "optimizer.step() and optimizer.zero_grad(), or give distroml.elastic copy_every=STEPS."
            )
