"""The reports that ranks exchange about steps they took independently, and functions that combine them."""

from __future__ import annotations

import functools
import operator
from collections.abc import Iterable, Mapping, Sequence
from typing import TypeVar

from msgspec import Struct

from distroml.errors import DistroMLError
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.step.notes import Pace
from distroml.runtime.training.step.weighting.shares import Share
from distroml.runtime.training.step.weighting.weights import judge_together

_T = TypeVar("_T")


class ShardReport(Struct, frozen=True, array_like=True):
    """The results of one logical shard in one step."""

    samples: int
    ids: tuple[float, float]
    means: dict[str, float]
    """The loss and the user's metrics."""
    options: int
    """A hash of the optimizers' options when the step began."""
    ends_epoch: bool
    stop: bool
    """Whether ``train_step`` asked for the end of the run."""
    data_wait_s: float
    counted: float
    """The count, such as of samples or tokens, that the shard's loss is a mean over."""
    part: Share
    """The loss weighting of one of the shard's parts."""
    pace: Pace = Pace()
    """The timing of the shard's rank in this step."""
    has_finite_gradients: bool = True


class Requests(Struct, frozen=True, array_like=True):
    """The stop and checkpoint requests of one rank, or of all combined, for the next synchronization point."""

    flags: int = 0
    save_request: int = 0
    """The newest request for a checkpoint that can be handled."""
    busy: bool = False
    """Whether an earlier checkpoint is still being written."""
    waited_s: float = 0.0
    """The wait per step at the previous synchronization point. When combined, the shortest of all ranks."""
    meeting: bool = False
    """Whether a health check needs the ranks to synchronize."""


def combined(requests: Sequence[Requests]) -> Requests:
    """Combine the requests of all ranks. One rank suffices for a flag, but a checkpoint request needs all."""
    return Requests(
        flags=functools.reduce(operator.or_, (request.flags for request in requests)),
        save_request=min(request.save_request for request in requests),
        busy=any(request.busy for request in requests),
        waited_s=min(request.waited_s for request in requests),
        meeting=any(request.meeting for request in requests),
    )


def in_shard_order(by_rank: Iterable[Mapping[int, _T]]) -> list[_T]:
    """Merge the ranks' per-shard reports into one list in shard order."""
    merged = {shard: report for reported in by_rank for shard, report in reported.items()}
    return [merged[shard] for shard in sorted(merged)]


def means_of(shards: Sequence[ShardReport]) -> dict[str, float]:
    """Average each metric over the shards that report it, weighted by samples, or for the loss by their counts."""
    is_counted = True
    if shards and arithmetic_flags.compares_losses():
        verdict, _ = judge_together([report.part for report in shards], is_first_step=False)
        is_counted = not verdict.is_by_samples
    sums: dict[str, float] = {}
    weights: dict[str, float] = {}
    for shard in shards:
        for name, mean in shard.means.items() if shard.samples else ():
            weight = shard.counted if name == "loss" and is_counted else shard.samples
            sums[name] = sums.get(name, 0.0) + (mean * weight if weight else 0.0)
            weights[name] = weights.get(name, 0) + weight
    return {name: total / (weights[name] or 1) for name, total in sums.items()}


def check_alike(shards: Sequence[ShardReport], step: int) -> None:
    """Check, after the fact, that all workers agreed on a step's data and optimizer options.

    Raises:
        DistroMLError: the epoch ended for only some workers, none had samples, or their options differed.
    """
    if len({report.ends_epoch for report in shards}) > 1:
        raise DistroMLError(
            f"The stream ended with step {step} for some workers only: build_dataset must give all of them the same samples "
            "in the same order."
        )
    if not any(report.samples for report in shards):
        raise DistroMLError(
            f"No data loader had a batch for step {step}: len() must return the number of batches of each epoch, and a loader "
            "must restart from the beginning each time that it is iterated."
        )
    if len({report.options for report in shards}) > 1:
        raise DistroMLError(
            f"The optimizers' options (learning rate and the like) differed between the workers in step {step}. Set them from "
            "values that all workers share, such as dist.step or a metric of evaluate, not from a worker's own loss."
        )
