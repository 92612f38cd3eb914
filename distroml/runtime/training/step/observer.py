"""The hooks through which health checks and other observers follow the steps of a run.

All ranks call the same hooks in the same order, so a hook may use collectives unless its description forbids that.
Every hook does nothing by default.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.step.notes import ShardNote, StepTotals
from distroml.runtime.training.step.stop_request import StepWithdrawn
from distroml.runtime.training.step.undo.log import UndoLog


class StepRepeated(StepWithdrawn):
    """Raised on all ranks before the update, to roll the step back and compute it again."""


class StepSkipped(StepWithdrawn):
    """Raised on all ranks before the update, to roll the step back and leave its batch out."""


class AttemptObserver:
    """Hooks within one attempt at a step, in the order of their calls."""

    def before_attempt(self, undo: UndoLog) -> None:
        """Called before anything is computed. What is pushed to ``undo`` runs if the attempt is rolled back."""

    def annotate(self, notes: Sequence[ShardNote]) -> None:
        """Add values to the ``ShardNote`` of each of this rank's shards. These reach all ranks with the gradients."""

    def before_shard(self, index: int) -> None:
        """Called before each logical shard of this rank, counted from 0. It must not use collectives."""

    def before_backward(self) -> None:
        """Called before each backward pass, once its trained parameters are known. It must not use collectives."""

    def before_update(self, totals: StepTotals) -> None:
        """Called when the gradients of all ranks are summed, and no optimizer has used them.

        Raises:
            StepRepeated: to have the step computed again.
            StepSkipped: to have the step left out.
        """

    def after_finish(self) -> None:
        """Called when the step's last attempt has ended, so that no rollback can follow. It must not use collectives."""

    def after_discard(self) -> None:
        """Called when an attempt has been rolled back, and training continues without it."""


class StepObserver(AttemptObserver):
    """Hooks around the steps of one generation, in addition to those within each attempt."""

    @property
    def is_auditing(self) -> bool:
        """Whether this observer audits steps at intervals, so that earlier checkpoints become verified."""
        return False

    def begin(self) -> None:
        """Called before the generation's first step, when the ranks have agreed on the state."""

    def after_reading(self, seconds: float) -> None:
        """Called when this rank has read the batches of the next step, with the time that this took."""

    def before_step(self, shards: Sequence[LocalBatch]) -> None:
        """Called before a step, and again after each ``StepRepeated``. This is where trials run."""

    def before_skip(self, save: Callable[[], None]) -> None:
        """Called when ``StepSkipped`` has rolled a step back. ``save`` writes a checkpoint and waits for its commit."""

    def count_step(self) -> None:
        """Called when a trained or skipped step has become part of the state. It must not use collectives."""

    def after_step(self, totals: StepTotals) -> None:
        """Called when a step that was not skipped is complete and reported."""

    def wants_meeting(self, step: int) -> bool:
        """Return whether asynchronous ranks should synchronize after ``step``, so that ``between_steps`` runs."""
        return False

    def between_steps(self) -> None:
        """Called whenever the ranks have synchronized after a step, under any strategy, before they evaluate."""

    def before_handing_on(self) -> None:
        """Called, possibly repeatedly, before the state becomes a checkpoint, the next generation's, or the result."""

    def fingerprints(self) -> Mapping[str, int]:
        """Return the hashes of the tensors that ``before_handing_on`` has verified, by their names in a checkpoint."""
        return {}

    def close(self) -> None:
        """Called when the generation ends, possibly within a step. It must not use collectives."""
