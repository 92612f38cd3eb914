"""``distroml experiments``, ``experiment`` and ``compare``: runs with their parameters and metrics."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Annotated, Literal

from cyclopts import Parameter

from distroml.cli.commands.jobs import show_labels
from distroml.cli.context import Ctx, JobReference, print_json, print_table
from distroml.cli.lookup import find_job
from distroml.cli.selectors import EVERY_JOB, JobFilter, Repeated, check_limit
from distroml.cli.terminal import note, say
from distroml.client import AsyncClient
from distroml.client.job_document import format_metrics, format_number, shown_status, shown_tags
from distroml.common.text.printable import printable
from distroml.common.text.sizes import size
from distroml.errors import InvalidRequest

if TYPE_CHECKING:
    from distroml.client import types

MAX_LISTED = 1000
COLUMNS = 3
"""Number of parameter columns, and of metric columns, unless the filter and sort order name more."""


def experiments(
    filter: str | None = None,
    *,
    sort: Annotated[str | None, Parameter(allow_leading_hyphen=True)] = None,
    choice: JobFilter = EVERY_JOB,
    limit: int = 50,
    ctx: Ctx,
) -> int:
    """List runs with their metrics and the parameters in which they differ.

    A filter joins conditions with 'and'. A condition uses =, !=, <, <=, >, >=, in, not in, like, ilike, is null or is not
    null. Its field is metrics.NAME (the latest value), params.NAME, tags.NAME, or an attribute such as name, status, step,
    loss, restarts, duration_s or created_at. A missing field matches only 'is null', and is sorted last.

    Args:
        filter: such as "metrics.loss < 0.5 and params.lr in (0.1, 0.01) and tags.data = 'v2'".
        sort: such as metrics.loss or "metrics.accuracy desc"; default: newest first.
        limit: maximum number of results, 1 to 1000.
    """
    check_limit(limit, MAX_LISTED)
    page = ctx.run(
        lambda client: client.experiments(filter, sort=sort, limit=limit, **choice.keywords())
    )
    if ctx.json:
        print_json(page)
        return 0
    _show_runs(page["runs"], asked=f"{sort or ''} {filter or ''}")
    if page["next_cursor"]:
        note(f"These are {limit} of {page['total']} runs; see --limit.")
    return 0


def _show_runs(runs: Sequence[types.RunView], asked: str) -> None:
    params, metrics = _columns(runs, "params", asked), _columns(runs, "metrics", asked)
    param_columns = [printable(f"params.{name}") for name in params]
    metric_columns = [printable(f"metrics.{name}") for name in metrics]
    rows = (
        (
            run["job_id"],
            run["name"],
            shown_status(run),
            run["step"],
            *map(run["params"].get, params),
            *map(format_metrics(run, ".6g").get, metrics),
            shown_tags(run),
        )
        for run in runs
    )
    columns = ("ID", "NAME", "STATUS", "STEP", *param_columns, *metric_columns, "TAGS")
    print_table(columns, rows, empty="No runs.", right=("STEP", *metric_columns))


def _columns(
    runs: Sequence[types.RunView], kind: Literal["params", "metrics"], asked: str
) -> list[str]:
    """Choose the parameters or metrics to show as columns.

    Names that appear in ``asked`` (the filter and sort order) come first, then those that most runs have. Other
    parameters are shown only if they differ between the runs.
    """
    counts = Counter(name for run in runs for name in run[kind])
    names = sorted(counts, key=lambda name: (-counts[name], "loss" not in name, name))
    named = [
        name for name in names if re.search(rf"{kind}?\.\W?{re.escape(name)}(?![\w/.])", asked)
    ]
    if kind == "params":
        names = [name for name in names if len({run[kind].get(name) for run in runs}) > 1]
    return list(dict.fromkeys(named + names))[: max(COLUMNS, len(named))]


def experiment(job_id: JobReference, /, *, ctx: Ctx) -> int:
    """Show a run with its parameters, metrics and artifacts."""

    async def work(client: AsyncClient) -> types.RunDetail:
        return await client.experiment((await find_job(client, job_id))["job_id"])

    run = ctx.run(work)
    if ctx.json:
        print_json(run)
        return 0
    say(f"Run {run['run_id']} of job {run['job_id']} ({run['name']}): {shown_status(run)}")
    show_labels(run)
    artifacts = [
        (artifact["name"], artifact["type"], size(artifact["size_bytes"]))
        for artifact in run["artifacts"]
    ]
    for columns, rows in (
        (("PARAMETER", "VALUE"), run["params"].items()),
        (("METRIC", "VALUE"), format_metrics(run, ".6g").items()),
        (("ARTIFACT", "TYPE", "SIZE"), artifacts),
    ):
        say()
        print_table(columns, rows, empty=f"No {columns[0].lower()}s.", right=("SIZE",))
    if run["artifacts_problem"]:
        note(run["artifacts_problem"])
    elif run["artifacts_total"] > len(artifacts):
        note(f"There are {run['artifacts_total']} artifacts; see 'distroml files {run['job_id']}'.")
    return 0


def compare(*job_ids: JobReference, metric: Repeated = None, ctx: Ctx) -> int:
    """Show runs side by side: the parameters that differ, and each metric's final and best value.

    Args:
        metric: only this metric; may be repeated.
    """
    if len(job_ids) < 2:
        raise InvalidRequest("Name at least two jobs, as in 'distroml compare baseline wider'.")

    async def work(client: AsyncClient) -> types.Comparison:
        resolved_ids = [(await find_job(client, reference))["job_id"] for reference in job_ids]
        return await client.compare(
            resolved_ids, metrics=metric, max_points=None if ctx.json else 0
        )

    comparison = ctx.run(work)
    if ctx.json:
        print_json(comparison)
        return 0
    print_table(("", *(run["name"] for run in comparison["runs"])), _rows(comparison), empty="")
    same = "other" if comparison["differing_params"] else "all"
    say()
    say(f"* marks the best run; {same} parameters are the same.")
    if not metric and len(comparison["metric_names"]) > len(comparison["metrics"]):
        note(f"There are {len(comparison['metric_names'])} metrics; see --metric.")
    return 0


def _rows(comparison: types.Comparison) -> Iterator[Sequence[object]]:
    runs = comparison["runs"]
    yield "job", *(run["job_id"] for run in runs)
    yield "status", *map(shown_status, runs)
    yield "step", *(run["step"] for run in runs)
    if any(run["tags"] for run in runs):
        yield "tags", *map(shown_tags, runs)
    for name, values in comparison["differing_params"].items():
        yield f"params.{name}", *values
    for metric in comparison["metrics"]:
        yield (
            f"metrics.{metric['name']}",
            *(run and format_number(run, "final", ".6g") for run in metric["runs"]),
        )
        yield f"  {metric['best_is']}", *_bests(metric)


def _bests(metric: types.ComparedMetric) -> Iterator[str | None]:
    """Yield a table cell with each run's best value of a metric, starring a sole winner."""
    values = [run["best"] if run else None for run in metric["runs"]]
    for run, value in zip(metric["runs"], values, strict=True):
        if run is None or value is None:
            yield None
        else:
            wins = run["run_id"] == metric["best_run"] and values.count(value) == 1
            yield f"{value:.6g} at {run['best_step']}{' *' if wins else ''}"
