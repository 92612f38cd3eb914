"""A **skipped** step keeps its number and uses up its batch, but trains nothing: the ``continue`` of a plain loop."""

from __future__ import annotations

from typing import NamedTuple

import torch

from distroml.common import step_ranges
from distroml.common.step_ranges import Ranges
from distroml.runtime.training.batches.indexed import BatchSource, Ranks
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.step.stop_request import StepWithdrawn

SKIPPED_METRIC = "skipped_steps"
"""The only metric of a skipped step: how many there have been."""


class StepSkipped(StepWithdrawn):
    """Raised on all ranks before the update, to undo the step and leave its batch out."""


class Passed(NamedTuple):
    """Where in the data a batch was."""

    epoch: int
    ends_epoch: bool


class Requests(NamedTuple):
    """What the notes of a trained step tell all ranks, as in ``StepTotals``."""

    flags: int
    save_request: int
    any_busy: bool


def in_force(own: Ranges, wanted: Ranges, step: int) -> Ranges:
    """What a state that has completed ``step`` has skipped and will skip. Its past stays as it was."""
    return step_ranges.merged(own, step_ranges.after(wanted, step))


def pass_over(source: BatchSource, step: int, ranks: Ranks) -> Passed:
    """Use up the batch that follows ``step`` steps. Samples that have an index are not read, since they may be unreadable."""
    if source.has_ids and source.batches_per_epoch:
        cursor = source.cursor(step)
        return Passed(cursor.epoch, cursor.batch == source.batches_per_epoch - 1)
    part = source.at(step, ranks)[0]
    return Passed(part.epoch, part.ends_epoch)


def exchange_requests(group: RankGroup, flags: int, ready: int | None) -> Requests:
    """All ranks call it; the arguments are as for ``Dist.begin_step``."""
    rows = group.all_gather(torch.tensor([flags, ready or 0, ready is None], device="cpu")).tolist()
    for theirs, _, _ in rows:
        flags |= theirs
    return Requests(flags, min(row[1] for row in rows), any(row[2] for row in rows))
