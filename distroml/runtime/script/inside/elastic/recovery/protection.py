"""Makes each committed step recoverable, with a copy or a live memory snapshot that only references the tensors.

A live snapshot is valid until the next optimizer update starts. From then until the commit, only the last copy is
usable: the survivors have the new weights, but not the generators and values that the failed rank would have had at the
end of that step.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import torch

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside.elastic.recovery.live import LiveSnapshot
from distroml.runtime.script.inside.elastic.recovery.replicated import ReplicatedState
from distroml.runtime.script.inside.elastic.recovery.state import State
from distroml.runtime.script.inside.elastic.state.copying import CopySchedule
from distroml.runtime.script.inside.elastic.state.snapshot import ByRank
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.device import has_room


class StepProtection:
    """Decides when one process copies its state: on schedule, or from the live memory snapshot after a failure.

    Args:
        keeping: stores the copies.
        every: the number of steps between copies, or None to choose it automatically.
        report: called with the new interval when it changes.
    """

    def __init__(
        self,
        state: State,
        keeping: ReplicatedState,
        every: int | None,
        report: Callable[[int], None],
    ) -> None:
        self._state, self._store, self._report = state, keeping, report
        self._schedule, self._reported = CopySchedule(every), 1
        self._live: LiveSnapshot | None = None
        self._room_bytes = 0
        """The size of leftover gradients for which the device is known to have room."""
        self.skipped_copy = False
        """Whether this process committed its last step without a copy."""

    def wants_copy(self, step_s: float) -> bool:
        """Record a finished step's duration, and return whether this rank requests that all ranks copy the state."""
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
        """Make a finished step recoverable. All ranks must call this together, with the same flags.

        If ``copies`` or ``saves`` is set, the state is copied to host memory. Otherwise a live memory snapshot only
        references it. ``own`` is the serialized per-rank state. A failed rank causes ``CollectiveBroken``.
        """
        keeping, self._live = self._store, None
        if copies or saves:
            began_s = time.monotonic()
            keeping.commit(group, step, own, saves=saves)
            self._schedule.copied(keeping.size_bytes, time.monotonic() - began_s)
        else:
            self._live = LiveSnapshot(keeping.live(group, step, own), self._state.saved_buffers())
            self._live.record_checksums(group)
        self.skipped_copy = self._live is not None

    def after_sum(self, group: RankGroup) -> None:
        """Check the live memory snapshot after a gradient reduction, before the script can apply the gradients.

        After a failure the snapshot is copied. If the script has already invalidated it, an automatic schedule switches
        to copying every step.
        """
        if group.broken:
            self.rescue()
        elif self.skipped_copy and (self._live is None or self._live.was_written()):
            self._copy_always(
                "the loop changes weights or leftover gradients in place before its last backward()"
            )

    def before_update(self, group: RankGroup) -> None:
        """Release the live memory snapshot, copying it first after a failure.

        This also frees the previous step's gradients.
        """
        if torch.compiler.is_compiling():
            return  # the checksums notice such an update
        if group.broken:
            self.rescue()
        self._live = None

    def rescue(self) -> None:
        """Copy the live memory snapshot if it is intact, because the current step will not be committed."""
        live, self._live = self._live, None
        if live is not None and live.is_intact():
            self._store.keep_copy_of(live.snapshot)

    def close(self) -> None:
        self._live = None
        self._store.close()

    def _check_room(self) -> None:
        """Switch to copying every step if the device has no room for leftover gradients.

        A live memory snapshot keeps them allocated beyond ``zero_grad``.
        """
        state = self._state
        left = (parameter for parameter in state.parameters if parameter.grad is not None)
        size_bytes = sum(parameter.nbytes for parameter in left)
        # Require twice the size, as a margin for later steps that need more memory.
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
