"""Whether a figure got worse, from the values that both sides had in each round. Pure.

The two values of a round were measured one after the other, so their ratio is free of the machine's slow drift. The loss is
the trimmed geometric mean of these ratios, and its confidence interval is that of Tukey and McLaughlin.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from typing import Literal

from msgspec import Struct

from bench.table import Better

THRESHOLD = 1.1
"""Two starts of the same code may differ by some percent for as long as they run, which no number of rounds evens out."""
MIN_ROUNDS = 3
TRIM_EVERY = 8
"""For so many rounds, the best and the worst one do not count: other load on the machine comes in bursts."""
_T_99 = {2: 9.92, 3: 5.84, 4: 4.60, 5: 4.03, 6: 3.71, 7: 3.50, 8: 3.36, 10: 3.17, 15: 2.95, 30: 2.75}  # fmt: skip
"""Student's t for a two-sided interval of 99 %, by degrees of freedom."""

Outcome = Literal["worse", "better", "no clear difference"]


class Verdict(Struct, frozen=True, kw_only=True):
    """Of one figure."""

    outcome: Outcome
    loss: float
    """How many times worse the checkout is, whatever the unit; below 1 it is better."""
    low: float
    high: float
    """With ``low``, the 99 % confidence interval of ``loss``."""

    @property
    def suspect(self) -> bool:
        """Whether the loss would count if there were less noise."""
        return self.outcome == "no clear difference" and self.loss >= THRESHOLD


def judge(base: Sequence[float], checkout: Sequence[float], better: Better) -> Verdict:
    """A difference is clear if it reaches ``THRESHOLD`` and its confidence interval leaves out 1.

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
    kept = logs[cut : len(logs) - cut]
    winsorized = [kept[0]] * cut + kept + [kept[-1]] * cut
    error = statistics.stdev(winsorized) * math.sqrt(len(logs)) / len(kept)
    margin = error * _T_99[max(degrees for degrees in _T_99 if degrees < len(kept))]
    mean = statistics.fmean(kept)
    loss, low, high = math.exp(mean), math.exp(mean - margin), math.exp(mean + margin)
    outcome: Outcome = "no clear difference"
    if loss >= THRESHOLD and low > 1:
        outcome = "worse"
    elif loss <= 1 / THRESHOLD and high < 1:
        outcome = "better"
    return Verdict(outcome=outcome, loss=loss, low=low, high=high)
