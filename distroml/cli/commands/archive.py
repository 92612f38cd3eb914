"""``distroml archive``: runs in the database, including those whose jobs were deleted from the cluster."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Annotated, TypeVar

from cyclopts import Parameter

from distroml.cli.commands.checkpoints import show_checkpoints
from distroml.cli.commands.incidents import print_incidents
from distroml.cli.commands.jobs import MAX_LISTED, show_job, show_jobs
from distroml.cli.context import Context, Ctx, local_time, print_json, print_table, with_subcommands
from distroml.cli.selectors import Switch, check_limit, chosen_project
from distroml.cli.terminal import note, say
from distroml.client import AsyncClient

if TYPE_CHECKING:
    from distroml.client import types

_T = TypeVar("_T")

RUNS_PER_PAGE = 200

RunId = Annotated[str, Parameter(name="ID", help="the full id of a job or its run")]

archive = with_subcommands("archive")


@archive.command(sort_key=0)
def ls(
    *,
    project: str | None = None,
    name: str | None = None,
    forgotten: Switch = False,
    limit: int = 50,
    ctx: Ctx,
) -> int:
    """List archived runs, newest first.

    Args:
        project: only runs in this project.
        name: only runs with this name; * matches any text.
        forgotten: only runs whose jobs were deleted from the cluster.
        limit: maximum number of results, 1 to 10000.
    """
    check_limit(limit, MAX_LISTED)

    async def work(client: AsyncClient) -> types.ArchivedRunList:
        runs: list[types.ArchivedRunView] = []
        cursor = None
        while True:
            page = await client.archived_runs(
                project=chosen_project(project),
                name=name,
                forgotten=forgotten or None,
                limit=min(RUNS_PER_PAGE, limit - len(runs)),
                cursor=cursor,
            )
            runs, cursor = runs + page["runs"], page["next_cursor"]
            if cursor is None or len(runs) >= limit:
                return {**page, "runs": runs}

    return _fetch_and_show(ctx, work, _show_runs)


@archive.command(sort_key=1)
def show(run_id: RunId, /, *, ctx: Ctx) -> int:
    """Show an archived run and its result."""
    return _fetch_and_show(ctx, lambda client: client.archived_run(run_id), _show_run)


@archive.command(sort_key=2)
def metrics(run_id: RunId, /, *, name: str | None = None, max_points: int = 20, ctx: Ctx) -> int:
    """Print the metrics of an archived run.

    Args:
        name: only this metric.
        max_points: maximum points per metric, 1 to 10000; with 4 or more, its lowest and highest values are kept.
    """
    return _fetch_and_show(
        ctx,
        lambda client: client.archived_metrics(run_id, name=name, max_points=max_points),
        _show_metrics,
    )


@archive.command(sort_key=3)
def incidents(run_id: RunId, /, *, ctx: Ctx) -> int:
    """List the failures and recoveries of an archived run."""
    return _fetch_and_show(
        ctx,
        lambda client: client.archived_incidents(run_id),
        lambda page: print_incidents(
            page["incidents"], ctx.run(lambda client: client.archived_run(run_id))
        ),
    )


@archive.command(sort_key=4)
def checkpoints(run_id: RunId, /, *, ctx: Ctx) -> int:
    """List the last known checkpoints of an archived run."""
    return _fetch_and_show(
        ctx, lambda client: client.archived_checkpoints(run_id), show_checkpoints
    )


@archive.command(sort_key=5)
def erase(run_id: RunId, /, *, ctx: Ctx) -> int:
    """Permanently delete a run from the database, once its job is deleted."""
    ctx.run(lambda client: client.erase_run(run_id))
    ctx.show({"erased": run_id}, f"{run_id} is erased.")
    return 0


def _fetch_and_show(
    ctx: Context, work: Callable[[AsyncClient], Awaitable[_T]], print_text: Callable[[_T], None]
) -> int:
    document = ctx.run(work)
    if ctx.json:
        print_json(document)
    else:
        print_text(document)
    return 0


def _show_runs(page: types.ArchivedRunList) -> None:
    show_jobs(page["runs"])
    if page["next_cursor"] is not None:
        note(f"There are more than {len(page['runs'])} runs; see --limit.")


def _show_run(run: types.ArchivedRunView) -> None:
    show_job(run)
    say(f"{'forgotten':<12} {local_time(run['forgotten_at'])}")


def _show_metrics(page: types.MetricsView) -> None:
    rows = (
        (series["name"], step, series["not_finite"][str(step)] if value is None else f"{value:.6g}")
        for series in page["series"]
        for step, value in zip(series["steps"], series["values"], strict=True)
    )
    print_table(("METRIC", "STEP", "VALUE"), rows, empty="No metrics.", right=("STEP", "VALUE"))
