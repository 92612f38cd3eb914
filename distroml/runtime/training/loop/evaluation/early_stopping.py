"""Stops a run early when a metric has not improved for several evaluations."""

from __future__ import annotations

import math
from collections.abc import Iterable

from msgspec import Struct

from distroml.errors import DistroMLError
from distroml.spec import EarlyStopping

MAX_SHOWN = 20
"""Most metrics that an error lists."""


class Progress(Struct, frozen=True, omit_defaults=True):
    """The best value of the early-stopping metric so far, and how long it has not improved."""

    best: float | None = None
    """The best value, or None if no value was finite."""
    best_step: int = 0
    without: int = 0
    """Evaluations in a row without improvement."""

    @property
    def has_begun(self) -> bool:
        """Whether the metric has had a value at all."""
        return self.best is not None or self.without > 0


def judge(
    rule: EarlyStopping, so_far: Progress, value: float, step: int
) -> tuple[Progress, str | None]:
    """Return the progress after an evaluation, and the reason to stop the run or None.

    NaN and infinities improve nothing.
    """
    if _improves(rule, so_far.best, value):
        return Progress(best=value, best_step=step), None
    now = Progress(best=so_far.best, best_step=so_far.best_step, without=so_far.without + 1)
    if now.without < rule.patience:
        return now, None
    evaluations = f"{now.without} evaluation{'s' if now.without > 1 else ''}"
    best = (
        "it was never a finite number"
        if now.best is None
        else f"the best was {now.best:.4g} at step {now.best_step}"
    )
    return now, f"early stopping: {rule.metric} has not improved in {evaluations}; {best}"


def missing_metric(rule: EarlyStopping, names: Iterable[str], rank: int) -> DistroMLError:
    """Return the error for an evaluation without ``rule.metric`` on rank 0. ``names`` are this rank's metrics."""
    known = sorted(names)
    if rank > 0 and (not known or rule.metric in known):  # rank 0 has others
        return DistroMLError(
            f"early_stopping.metric is {rule.metric!r}, which the evaluation does not return on rank 0, whose values count."
        )
    more = f" and {len(known) - MAX_SHOWN} more" if len(known) > MAX_SHOWN else ""
    there = (
        f"it returns: {', '.join(known[:MAX_SHOWN])}{more}"
        if known
        else "it returns none; define build_holdout or evaluate"
    )
    return DistroMLError(
        f"early_stopping.metric is {rule.metric!r}, which the evaluation does not return; {there}."
    )


def _improves(rule: EarlyStopping, best: float | None, value: float) -> bool:
    if not math.isfinite(value):
        return False
    if best is None:
        return True
    gain = best - value if rule.best_is == "min" else value - best
    return gain > rule.min_delta
