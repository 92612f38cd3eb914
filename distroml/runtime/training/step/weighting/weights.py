"""Keeps a run's loss weightings identical on all ranks, and logs which one was chosen."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch

from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.state import arithmetic_flags, guesses
from distroml.runtime.training.step.weighting.choice import Mode, Verdict, Weighting, total_count
from distroml.runtime.training.step.weighting.evidence import Evidence, combined
from distroml.runtime.training.step.weighting.shares import Share
from distroml.runtime.training.step.weighting.terms import Kind

MAX_WEIGHTINGS = 16
"""The most calls of ``dist.backward`` per step with their own weighting. Later calls share the last one."""
BEFORE_FIRST_STEP = Weighting(mode=Mode.FIRST_STEP)
"""The weighting that applies until the ranks have agreed on a reference micro-batch."""

_DECLARE = (
    "Declare the weight with dist.backward(loss, count=n), or with 'def loss_count(self, batch): return n' in the adapter: "
    "n is the number of targets for a mean over tokens, or the number of samples (dist.samples) to weight by samples."
)
_BY_SAMPLES = "The parts of a batch are weighted by their samples, as under DDP."
_WARNINGS = {
    Verdict.NOT_ONE_MEAN: (
        "The loss is not one mean over one thing, and what it counts differs between the parts of a batch, as with padded "
        "targets and a second term, a factor of each part's own, or a loss inside torch.compile.",
        _BY_SAMPLES,
        _DECLARE,
    ),
    Verdict.ZERO_OF_SAMPLES: (
        "Some parts of a batch have no loss, and that of the others seems to be normalized for the whole batch already.",
        _BY_SAMPLES,
        _DECLARE,
    ),
    Verdict.METRIC: (
        "The count in dist.backward(loss, count=n) is not what the loss is a mean over.",
        f"It is taken as a metric, not as a weight. {_BY_SAMPLES}",
        "Give the metric another name, or to weight by it, add 'def loss_count(self, batch): return n' to the adapter.",
    ),
}
_AS_WEIGHT = (
    "The count in dist.backward(loss, count=n) is taken as the weight of each part of a batch. "
    "If it is only meant as a metric, give it another name."
)
_READ_AS = {
    Kind.TARGETS: "a cross-entropy, so the parts of a batch are weighted by the targets that it counts",
    Kind.DIVIDED: "a sum divided by a count, so the parts of a batch are weighted by that divisor",
    Kind.MEAN: "a mean, so the parts of a batch are weighted by the number of its elements",
}


class LossWeightings:
    """The weightings of one rank during a generation, one for each call of ``dist.backward`` in a step. Calls count from 0."""

    def __init__(self, group: RankGroup, shards: LogicalShards) -> None:
        self._group, self._shards = group, shards
        self._now: list[Weighting] = []
        self._next: dict[int, Weighting] = {}

    def begin_step(self, stored: Sequence[Sequence[float]]) -> None:
        self._now, self._next = [Weighting.from_numbers(numbers) for numbers in stored], {}

    def is_new(self, call: int) -> bool:
        """Return whether ``dist.backward`` call number ``call`` has no weighting yet, so that the ranks must ``agree``."""
        return _index(call) >= len(self._now)

    def agree(self, share: Share) -> None:
        self._now.append(first_weighting(share, self._group, self._shards))

    def of_call(self, call: int) -> Weighting:
        return BEFORE_FIRST_STEP if self.is_new(call) else self._now[_index(call)]

    def conclude(self, call: int, batch: Evidence) -> tuple[Verdict, float]:
        """Choose the next step's weighting from a complete batch, and return the verdict and total count."""
        weighting = self.of_call(call)
        verdict = weighting.judge(batch)
        self._next[_index(call)] = weighting.after(batch, verdict)
        return verdict, total_count(batch, verdict)

    def of_this_step(self) -> list[tuple[float, ...]]:
        return [weighting.as_numbers() for weighting in self._now]

    def of_next_step(self) -> list[tuple[float, ...]]:
        return [
            self._next.get(call, weighting).as_numbers() for call, weighting in enumerate(self._now)
        ]


def _index(call: int) -> int:
    return min(call, MAX_WEIGHTINGS - 1)


def first_weighting(share: Share, group: RankGroup, shards: LogicalShards) -> Weighting:
    """Return the initial weighting, derived from the first micro-batch of shard 0.

    All ranks call this together, each with the ``share`` of its own first micro-batch.
    """
    own = Weighting.first(share)
    if group.world_size == 1 or not arithmetic_flags.weights_loss_by_count():
        return own
    rows = group.all_gather(torch.tensor(own.as_numbers(), dtype=torch.float64)).tolist()
    return Weighting.from_numbers(rows[shards.owner_of(0)])


def judge_together(shares: Sequence[Share], *, is_first_step: bool) -> tuple[Verdict, Evidence]:
    """Decide how to weight losses whose counts are all known, and return the verdict with their combined summary.

    If any worker has fallen back to weighting by samples, all do.
    """
    weighting = Weighting.first(shares[0])
    parts = [Evidence.of(share, weighting.weight_of(share)) for share in shares]
    batch = combined(parts, is_first_step=is_first_step)
    earlier = (Verdict[share.remark] for share in shares if share.remark in Verdict.__members__)
    return next(earlier, None) or weighting.judge(batch), batch


def announce(verdict: Verdict, batch: Evidence, *, is_logged: bool) -> None:
    """Log once how micro-batches are weighted, if that makes a difference.

    Args:
        is_logged: whether this rank writes the message. Only one rank should.

    Raises:
        DistroMLError: the weighting is a fallback, and the job is strict.
    """
    if verdict.is_by_samples:
        if is_logged or guesses.is_strict():
            subject = "count=" if verdict is Verdict.METRIC else "the loss's count"
            guesses.unsure(subject, *_WARNINGS[verdict])
        return
    part = batch.part
    is_usual = math.isclose(batch.counted * part.samples, part.counted * batch.samples)
    if not is_logged or (is_usual and not batch.is_uneven):
        return
    if part.is_keyword and (batch.counted, part.counted) != (batch.samples, part.samples):
        guesses.decided("count=", _AS_WEIGHT)
    elif part.is_read:
        reading = next(
            (text for kind, text in _READ_AS.items() if part.has(kind)),
            "a mean over the samples of the parts that have a loss",
        )
        guesses.decided(
            "the loss's count",
            f"The loss was read as {reading}. If your code has weighted them already, pass "
            "dist.backward(loss, count=dist.samples), or return the number of samples from loss_count(self, batch).",
        )
