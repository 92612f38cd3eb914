"""Summarizes the losses of a batch's parts, first for each logical shard and then for the whole batch."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from distroml.runtime.training.step.weighting.shares import (
    Share,
    add_up,
    are_even,
    is_count,
    representative,
)


class Evidence(NamedTuple):
    """A summary of how the losses of one or more parts of a batch were averaged and weighted."""

    part: Share = Share(0, 0.0)
    """A representative part, with which others can be compared."""
    samples: float = 0.0
    counted: float = 0.0
    """The sum of the parts' weights."""
    adds_up: bool = True
    """Whether weighting the parts by their counts yields the loss of the whole batch."""
    empty_samples: float = 0.0
    """The number of samples in parts with a weight of zero."""
    keyword_sum: float = 0.0
    """The sum of ``count=`` over the samples, as for any metric."""
    is_uneven: bool = False
    """Whether the non-empty parts differ in their count per sample."""
    was_overruled: bool = False
    """Whether any part was weighted by something other than its count."""
    has_invalid_count: bool = False
    has_exchanged: bool = False
    """Whether ``train_step`` had used a collective."""

    @classmethod
    def of(cls, share: Share, weight: float, *, has_exchanged: bool = False) -> Evidence:
        """Describe one part, which was weighted by ``weight``."""
        return cls(
            share,
            share.samples,
            weight,
            empty_samples=0 if weight else share.samples,
            keyword_sum=share.counted * share.samples if share.is_keyword else 0.0,
            was_overruled=weight != share.counted,
            has_invalid_count=not is_count(share.counted),
            has_exchanged=has_exchanged,
        )


def combined(summaries: Sequence[Evidence], *, is_first_step: bool) -> Evidence:
    """Merge the summaries of several micro-batches or shards of one batch."""
    if len(summaries) == 1:
        return summaries[0]
    parts = [summary.part for summary in summaries]
    return Evidence(
        representative(parts),
        samples=sum(summary.samples for summary in summaries),
        counted=sum(summary.counted for summary in summaries),
        adds_up=all(summary.adds_up for summary in summaries)
        and add_up(parts, is_first_step=is_first_step),
        empty_samples=sum(summary.empty_samples for summary in summaries),
        keyword_sum=sum(summary.keyword_sum for summary in summaries),
        is_uneven=any(summary.is_uneven for summary in summaries) or not are_even(parts),
        was_overruled=any(summary.was_overruled for summary in summaries),
        has_invalid_count=any(summary.has_invalid_count for summary in summaries),
        has_exchanged=any(summary.has_exchanged for summary in summaries),
    )
