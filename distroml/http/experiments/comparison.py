"""Comparison of runs by their parameters and metrics."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from operator import itemgetter
from typing import Annotated, Literal

from msgspec import Meta, Struct

from distroml.http.experiments.params import Value
from distroml.http.experiments.views import RunView
from distroml.http.services import Series
from distroml.http.views.jobs import NotFinite, not_finite
from distroml.http.views.series import SeriesView, series_view
from distroml.spec import JobSpec

Direction = Literal["min", "max"]

_HIGHER_IS_BETTER = re.compile(
    r"(?<![a-z])(acc|accuracy|auc|auroc|bleu|dice|f1|m?iou|map|mfu|ndcg|precision|psnr|r2|recall|returns?|rewards?|rougel?"
    r"|score|ssim|throughput|top[15]|per_sec(ond)?)(?![a-z])",
    re.IGNORECASE,
)
_LOWER_IS_BETTER = re.compile(r"loss|err", re.IGNORECASE)


class RunMetric(Struct, frozen=True, kw_only=True):
    """The final value, best value and curve of one metric in one run."""

    run_id: str
    final: Annotated[float | None, Meta(description="latest value of the metric")]
    best: Annotated[
        float | None, Meta(description="best value of the metric; null if no value was finite")
    ]
    best_step: int | None
    not_finite: NotFinite
    curve: SeriesView


class ComparedMetric(Struct, frozen=True, kw_only=True):
    """One metric across all compared runs."""

    name: str
    best_is: Direction
    best_run: Annotated[str | None, Meta(description="the first run that has the best value")]
    runs: Annotated[
        list[RunMetric | None],
        Meta(description="the metric in each run; null for a run without it"),
    ]


class Comparison(Struct, frozen=True, kw_only=True):
    """A comparison of the parameters and metrics of runs. Per-run lists are in the order of the request."""

    runs: list[RunView]
    differing_params: Annotated[
        dict[str, list[Value | None]],
        Meta(
            description="parameters that differ, with each run's value; null for a run without the parameter"
        ),
    ]
    common_params: dict[str, Value]
    metric_names: Annotated[list[str], Meta(description="all metrics that any of the runs has")]
    metrics: list[ComparedMetric]


def comparison(runs: list[RunView], metrics: list[ComparedMetric]) -> Comparison:
    """Build the comparison of runs, splitting their parameters into common and differing ones."""
    names = sorted({name for run in runs for name in run.params})
    rows = {name: [run.params.get(name) for run in runs] for name in names}
    differing = {name: row for name, row in rows.items() if len(set(row)) > 1}
    return Comparison(
        runs=runs,
        differing_params=differing,
        common_params={name: runs[0].params[name] for name in names if name not in differing},
        metric_names=metric_names(runs),
        metrics=metrics,
    )


def metric_names(runs: Iterable[RunView]) -> list[str]:
    """Return the runs' metric names, most common first, with losses first among equally common ones."""
    counts = Counter(name for run in runs for name in run.metrics)
    return sorted(counts, key=lambda name: (-counts[name], "loss" not in name, name))


def direction_of(name: str, specs: Iterable[JobSpec]) -> Direction:
    """Return whether a metric is best at its minimum or maximum, from the specs or else guessed from its name."""
    for spec in specs:
        if spec.early_stopping and spec.early_stopping.metric == name:
            return "max" if spec.early_stopping.best_is == "max" else "min"
        if spec.checkpointing.best_count and spec.checkpointing.best_metric == name:
            return "max" if spec.checkpointing.best_is == "max" else "min"
    return "max" if _HIGHER_IS_BETTER.search(name) and not _LOWER_IS_BETTER.search(name) else "min"


def run_metric(
    run: RunView, name: str, curve: Series, extreme: tuple[int, float] | None
) -> RunMetric:
    """Summarize one metric of a run. ``extreme`` is the best step and value in its history, if known."""
    final = run.metrics[name]
    assert final is not None  # NaN becomes null only during serialization
    # The final value is in the run's result, and so outlives its history.
    best_step, best = extreme or ((run.step, final) if math.isfinite(final) else (None, None))
    return RunMetric(
        run_id=run.run_id,
        final=final,
        best=best,
        best_step=best_step,
        not_finite=not_finite({"final": final}),
        curve=series_view(name, curve, times=True),
    )


def compared_metric(
    name: str, best_is: Direction, runs: Sequence[RunMetric | None]
) -> ComparedMetric:
    """Combine the runs' results for one metric and pick the best run."""
    bests = [(run.best, run.run_id) for run in runs if run and run.best is not None]
    choose = min if best_is == "min" else max
    best_run = choose(bests, key=itemgetter(0))[1] if bests else None
    return ComparedMetric(name=name, best_is=best_is, best_run=best_run, runs=list(runs))
