"""Draws the use of memory before a kill, and tells a leak from a spike."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from itertools import pairwise
from typing import Final

from distroml.common.text.sizes import size
from distroml.model.jobs.evidence.ends import Kill, MemorySample

WIDTH: Final = 24
MIN_SAMPLES: Final = 4
_BARS: Final = "▁▂▃▄▅▆▇█"
NOTABLE: Final = 0.1
"""The share of the limit from which a growth can explain a kill."""
SUDDEN_S: Final = 3


class Shape(Enum):
    """How memory came to its limit."""

    LEAK = auto()
    """The rank grew all the time while it trained."""
    SPIKE = auto()
    """The rank grew in its last seconds."""
    OTHERS = auto()
    """The rank did not grow, although there had been room."""
    UNCLEAR = auto()


def mebibytes(count: float) -> str:
    return size(count * 2**20).replace(".0 ", " ")


def shape_of(kill: Kill) -> Shape:
    """Return how memory came to its limit, as far as the samples show it."""
    samples = _in_training(kill.curve)
    if len(samples) < 2:
        return Shape.UNCLEAR
    first, last = samples[0], samples[-1]
    end_mib, notable_mib = max(last.rank_mib, kill.victim_mib), NOTABLE * kill.limit_mib
    earlier = next((sample for sample in reversed(samples) if sample.age_s > SUDDEN_S), first)
    if _grows_steadily(samples) and end_mib - last.rank_mib < last.rank_mib - first.rank_mib:
        return Shape.LEAK
    is_sudden = end_mib - earlier.rank_mib >= max(
        notable_mib, 2 * (earlier.rank_mib - first.rank_mib)
    )
    if is_sudden and earlier.age_s > SUDDEN_S and earlier.rank_mib < 1.25 * first.rank_mib:
        return Shape.SPIKE
    room_mib = kill.limit_mib - first.total_mib
    is_flat = end_mib - first.rank_mib < min(room_mib / 4, NOTABLE * end_mib)
    return Shape.OTHERS if is_flat and room_mib >= notable_mib else Shape.UNCLEAR


def _in_training(curve: Sequence[MemorySample]) -> Sequence[MemorySample]:
    """Return the samples from the first step on, or all if the script counted no steps."""
    return [sample for sample in curve if sample.step > curve[0].step] or curve


def _grows_steadily(samples: Sequence[MemorySample]) -> bool:
    """Return whether the rank grew in each third of its steps, and by a notable share of its size in all."""
    first, last = samples[0], samples[-1]
    growth_mib = last.rank_mib - first.rank_mib
    if len(samples) < MIN_SAMPLES or last.step == first.step or growth_mib < last.rank_mib / 5:
        return False
    sizes = [sample.rank_mib for sample in _evenly(samples, 4)]
    return all(after - before >= growth_mib / 10 for before, after in pairwise(sizes))


def _evenly(samples: Sequence[MemorySample], count: int) -> list[MemorySample]:
    """Return the samples that are nearest to ``count`` evenly spaced times."""
    oldest_s, span_s = samples[0].age_s, samples[0].age_s - samples[-1].age_s
    ages = (oldest_s - span_s * index / (count - 1) for index in range(count - 1))
    nearest = [min(samples, key=lambda sample: abs(sample.age_s - age_s)) for age_s in ages]
    return [*nearest, samples[-1]]


def lines(kill: Kill, rank: int) -> list[str]:
    """Return lines of evidence with the curves of the rank and of all processes, or none without samples."""
    curve = kill.curve
    if len(curve) < 2:
        return []
    first, last, trained = curve[0], curve[-1], _in_training(curve)
    span = f"{first.age_s} s" if first.age_s < 300 else f"{first.age_s // 60:,} min"
    heading = f"Memory in the {span} before the kill"
    if last.step > first.step:
        heading += f", steps {first.step:,} to {last.step:,}"
    if shape_of(kill) is Shape.LEAK:
        rate_mib = (last.rank_mib - trained[0].rank_mib) / (last.step - trained[0].step)
        heading += f", {mebibytes(rate_mib)} more per step"
    shown = _evenly(curve, min(WIDTH, len(curve)))
    own, total = [sample.rank_mib for sample in shown], [sample.total_mib for sample in shown]
    of_limit = f" of {mebibytes(kill.limit_mib)}"
    if kill.victim_mib > own[-1]:
        own.append(kill.victim_mib)
    return [
        f"{heading}:",
        _chart(f"rank {rank}", own, max(own)),
        _chart("all processes", total, max(*total, kill.limit_mib)) + of_limit,
    ]


def _chart(name: str, sizes: Sequence[int], top_mib: int) -> str:
    bars = "".join(_BARS[min(len(_BARS) * mib // max(top_mib, 1), len(_BARS) - 1)] for mib in sizes)
    return f"  {name:<13} {mebibytes(sizes[0]):>9} {bars} {mebibytes(sizes[-1])}"
