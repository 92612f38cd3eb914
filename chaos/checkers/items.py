"""Parsers for the items of recorded streams, which ``following.item_of`` produces."""

from __future__ import annotations

from typing import NamedTuple


class MetricItem(NamedTuple):
    """One record of a rank's metrics."""

    generation: int
    rank: int
    step: int
    evaluated: bool
    """Whether the record is for an evaluation after the step, rather than for the step itself."""
    loss: str


def metric(item: str) -> MetricItem:
    """Parse ``generation.rank.step=loss``. An evaluation has ``~`` instead of ``=``."""
    evaluated = "~" in item
    place, _, loss = item.partition("~" if evaluated else "=")
    generation, rank, step = place.split(".")
    return MetricItem(int(generation), int(rank), int(step), evaluated, loss)


def source(stream: str, item: str) -> tuple[str, str]:
    """Return the generation and rank that wrote an item of a metric or log stream."""
    generation, rank = item.partition("=" if stream == "metrics" else ":")[0].split(".")[:2]
    return generation, rank
