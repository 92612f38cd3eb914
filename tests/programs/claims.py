"""Holds what the terminal says after each change in the number of ranks against the recorded steps."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterator
from fractions import Fraction
from itertools import pairwise
from typing import NamedTuple

from tests.programs.resizes import SIZES, Outcome, Step

_VERDICT = re.compile(r"^on (\d+) ranks, (.*)$", re.MULTILINE)
_RESUME = re.compile(r"^the state of step (\d+) comes from", re.MULTILINE)
_UNEVEN = "the last step of each epoch may differ"
_OPEN_ENDED = "may repeat some samples|could not be|duplicates|which DistroML cannot divide"


class Stretch(NamedTuple):
    """The steps of one number of ranks, without those that the next ranks have repeated."""

    first: int
    """The number of steps before them."""
    steps: list[Step]
    verdict: str

    @property
    def rows(self) -> int:
        """The number of rows in a usual step."""
        return max(step.rows.total() for step in self.steps)


def stretches_of(outcome: Outcome) -> list[Stretch]:
    """Return the steps that have made the last weights, and check that each start took the weights that it has named."""
    assert tuple(start.ranks for start in outcome.starts) == SIZES, outcome.story
    verdicts = _VERDICT.findall(outcome.story)
    assert tuple(int(ranks) for ranks, _ in verdicts) == SIZES[1:], outcome.story
    firsts = [0, *map(int, _RESUME.findall(outcome.story))]
    assert len(firsts) == len(SIZES), outcome.story
    found: list[Stretch] = []
    for at, start in enumerate(outcome.starts):
        count = firsts[at + 1] - firsts[at] if at + 1 < len(firsts) else len(start.steps)
        assert 0 <= len(start.steps) - count <= 1, f"more than a step is lost\n{outcome.story}"
        if found:
            left, taken = found[-1].steps[-1].sums[1], start.steps[0].sums[0]
            assert math.isclose(left, taken, rel_tol=1e-12), f"{start.ranks} got other weights"
        found.append(Stretch(firsts[at], start.steps[:count], verdicts[at - 1][1] if at else ""))
    return found


def untruths(outcome: Outcome, unbroken: list[Step], rows_per_sample: int = 1) -> Iterator[str]:
    """Yield each difference from the unbroken run that the terminal has denied, left unsaid, or given other numbers."""
    stretches, is_on_course = stretches_of(outcome), True
    for before, now in pairwise(stretches):
        sizes = Fraction(before.rows, rows_per_sample), Fraction(now.rows, rows_per_sample)
        if not _has_sizes(now.verdict, *sizes):
            yield f"the global batch went from {sizes[0]} to {sizes[1]}: {now.verdict}"
        if _has_copies(now) and not _has_copies(before) and "duplicates" not in now.verdict:
            yield f"ranks have the same samples: {now.verdict}"
        is_on_course &= "each step has the same" in now.verdict
        for number, step in enumerate(now.steps if is_on_course else (), now.first):
            expected = unbroken[number]
            if _UNEVEN in outcome.story and expected.rows.total() < now.rows:
                continue
            if step.rows != expected.rows or not math.isclose(step.rate, expected.rate):
                yield f"step {number + 1} has other samples or another rate: {now.verdict}"
    if not re.search(_OPEN_ENDED, outcome.story):
        yield from _miscounts(outcome, unbroken, rows_per_sample)


def surplus(outcome: Outcome, unbroken: list[Step]) -> tuple[int, int]:
    """Return how many rows the run has had more often than the unbroken one, and how many less often."""
    steps = [step for stretch in stretches_of(outcome) for step in stretch.steps]
    had, due = (sum((step.rows for step in run), Counter[int]()) for run in (steps, unbroken))
    return (had - due).total(), (due - had).total()


def _miscounts(outcome: Outcome, unbroken: list[Step], rows_per_sample: int) -> Iterator[str]:
    """Check that each sample came once in each epoch, but for announced repeats and for the padding of a sampler."""
    more, fewer = surplus(outcome, unbroken)
    again = sum(map(_number, re.findall(r"the last ([\d,]+) samples before", outcome.story)))
    if fewer or not 0 <= more / rows_per_sample - again < max(SIZES):
        yield f"{more} rows came too often and {fewer} too rarely, with {again} announced"


def _has_sizes(verdict: str, before: Fraction, now: Fraction) -> bool:
    if found := re.search(r"each step has (?:the same )?([\d,]+) samples as before", verdict):
        return before == now == _number(found[1])
    if found := re.search(r"global batch (?:falls|rises) from ([\d,]+) to ([\d,]+)", verdict):
        return (before, now) == (_number(found[1]), _number(found[2]))
    if found := re.search(r"Unless the script divides .* is ([\d/]+) of what it was", verdict):
        return now / before in (1, Fraction(found[1]))
    return "duplicates" in verdict


def _has_copies(stretch: Stretch) -> bool:
    return all(len(step.rows) <= 0.75 * step.rows.total() for step in stretch.steps)


def _number(text: str) -> int:
    return int(text.replace(",", ""))
