"""The statistical test that decides from paired measurements whether a metric regressed.

The two values of a round are measured back to back, so their ratio is unaffected by slow drift of the machine. The loss
is the trimmed geometric mean of these ratios, with a Tukey-McLaughlin confidence interval. The functions are pure.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from typing import Literal

from msgspec import Struct

from bench.table import Better

THRESHOLD = 1.1
"""The smallest factor that counts as a difference.

Two starts of the same code can differ by a few percent for their whole lifetime, which more rounds do not average out.
"""
MIN_ROUNDS = 3
TRIM_EVERY = 8
"""The number of rounds per trimmed pair of best and worst ratios. Trimming removes bursts of unrelated load."""
_T_99 = {2: 9.92, 3: 5.84, 4: 4.60, 5: 4.03, 6: 3.71, 7: 3.50, 8: 3.36, 10: 3.17, 15: 2.95, 30: 2.75}  # fmt: skip
"""Student's t for a two-sided interval of 99 %, by degrees of freedom."""

Outcome = Literal["worse", "better", "no clear difference"]


class Verdict(Struct, frozen=True, kw_only=True):
    """The result of comparing one metric between the two versions."""

    outcome: Outcome
    loss: float
    """How many times worse the checkout is, whatever the unit; below 1 it is better."""
    low: float
    high: float
    """The upper end of the 99% confidence interval of ``loss``, whose lower end is ``low``."""

    @property
    def suspect(self) -> bool:
        """Whether the loss would count if there were less noise."""
        return self.outcome == "no clear difference" and self.loss >= THRESHOLD


def judge(base: Sequence[float], checkout: Sequence[float], better: Better) -> Verdict:
    """Decide from paired measurements whether the checkout is worse, better or not clearly different.

    A difference is clear if it reaches ``THRESHOLD`` and its confidence interval excludes 1.

    Raises:
        ValueError: there are fewer than ``MIN_ROUNDS`` pairs, or a value is not a positive number.
    """
    if len(base) != len(checkout) or len(base) < MIN_ROUNDS:
        raise ValueError(
            f"a verdict needs {MIN_ROUNDS} rounds of both sides, not {len(base)} and {len(checkout)}"
        )
    if not all(0 < value < math.inf for value in (*base, *checkout)):
        raise ValueError(f"not all values are positive numbers: {base} and {checkout}")
    sign = 1 if better == "lower" else -1
    logs = sorted(sign * math.log(new / old) for old, new in zip(base, checkout, strict=True))
    cut = len(logs) // TRIM_EVERY
    trimmed = logs[cut : len(logs) - cut]
    winsorized = [trimmed[0]] * cut + trimmed + [trimmed[-1]] * cut
    error = statistics.stdev(winsorized) * math.sqrt(len(logs)) / len(trimmed)
    margin = error * _T_99[max(degrees for degrees in _T_99 if degrees < len(trimmed))]
    mean = statistics.fmean(trimmed)
    loss, low, high = math.exp(mean), math.exp(mean - margin), math.exp(mean + margin)
    outcome: Outcome = "no clear difference"
    if loss >= THRESHOLD and low > 1:
        outcome = "worse"
    elif loss <= 1 / THRESHOLD and high < 1:
        outcome = "better"
    return Verdict(outcome=outcome, loss=loss, low=low, high=high)
