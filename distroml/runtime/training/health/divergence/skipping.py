"""Skipped steps, which keep their number and consume their batch but train nothing, like ``continue`` in a loop."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import torch

from distroml.common import step_ranges
from distroml.common.step_ranges import Ranges, steps_text
from distroml.runtime.training.batches.indexed import BatchSource, Ranks
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.loop.run_state import Run

SKIPPED_METRIC = "skipped_steps"
"""The only metric of a skipped step: the number of steps skipped so far."""


class SkippedBatch(NamedTuple):
    """The position of a skipped batch in the data."""

    epoch: int
    ends_epoch: bool


class Requests(NamedTuple):
    """The combined stop and checkpoint requests of all ranks, as in ``StepTotals``."""

    flags: int
    save_request: int
    any_busy: bool


class Skips:
    """The set of steps that a run skips. New entries apply only from the start of this generation.

    Args:
        given: the steps that the user listed in ``health.skip_steps``.
        logged: the steps that the replicated log marks as skipped (``RunHealth.skips``).
        say: a callback that writes a message to the job's log.
    """

    def __init__(self, run: Run, given: Ranges, logged: Ranges, say: Callable[[str], None]) -> None:
        self._control, self._began_step, self._say = run.control, run.state.step, say
        control, step = run.control, run.state.step
        control.skips = step_ranges.merged(control.skips, step_ranges.after(logged, step))
        self._all = step_ranges.merged(control.skips, step_ranges.after(given, step))
        if late := step_ranges.without(given, self._all):
            say(
                f"health.skip_steps names {steps_text(late)}, which the job of init_from has trained on. Begin from an "
                "earlier checkpoint to leave that out."
            )

    def __contains__(self, step: int) -> bool:
        return step_ranges.range_of(self._all, step) is not None

    def add(self, step: int) -> None:
        self._all = step_ranges.merged(self._all, [step])

    def count_until(self, step: int) -> int:
        return step_ranges.count(step_ranges.until(self._all, step))

    def complete(self, step: int) -> dict[str, float]:
        """Record in the run that ``step`` was skipped, and return its metrics."""
        self._control.skips = step_ranges.merged(self._control.skips, [step])
        whole = step_ranges.range_of(self._all, step)
        if whole and step in (whole[0], self._began_step + 1):
            self._say(f"skips {steps_text((whole,))}")
        return {SKIPPED_METRIC: float(self.count_until(step))}


def pass_over(source: BatchSource, step: int, ranks: Ranks) -> SkippedBatch:
    """Consume the batch after ``step`` completed steps, and return its position in the data.

    Indexed samples are not read, since they may be unreadable.
    """
    if source.has_ids and source.batches_per_epoch:
        cursor = source.cursor(step)
        return SkippedBatch(cursor.epoch, cursor.batch == source.batches_per_epoch - 1)
    part = source.at(step, ranks)[0]
    return SkippedBatch(part.epoch, part.ends_epoch)


def exchange_requests(group: RankGroup, flags: int, ready: int | None) -> Requests:
    """Combine the stop and checkpoint requests of all ranks, which a trained step would send with its gradients.

    ``ready`` is the number of this rank's checkpoint request, or None if the rank is still busy saving.
    """
    rows = group.all_gather(torch.tensor([flags, ready or 0, ready is None], device="cpu")).tolist()
    for rank_flags, _, _ in rows:
        flags |= rank_flags
    return Requests(flags, min(row[1] for row in rows), any(row[2] for row in rows))
