"""Commands that list, show, cancel, stop and delete jobs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from distroml.cli.commands.tracking import show_trackers, wait_for_trackers
from distroml.cli.context import (
    Ctx,
    JobReference,
    local_time,
    print_json,
    print_table,
)
from distroml.cli.lookup import Use, find_job
from distroml.cli.selectors import EVERY_JOB, JobFilter, Switch, check_limit
from distroml.cli.terminal import note, say
from distroml.client import AsyncClient
from distroml.client.job_document import NOT_FINITE, format_metrics, shown_status, shown_tags, steps
from distroml.common.decoders import convert
from distroml.common.step_ranges import steps_text
from distroml.model import STOPPED, Platform
from distroml.model.nodes.gpus import short_uuid
from distroml.spec.names import DEFAULT_PROJECT

if TYPE_CHECKING:
    from distroml.client import types

MAX_LISTED = 10_000


def jobs(
    *, choice: JobFilter = EVERY_JOB, limit: int = 50, evicted: Switch = False, ctx: Ctx
) -> int:
    """List jobs, newest first.

    Args:
        limit: maximum number of results, 1 to 10000.
        evicted: list the finished jobs that were evicted at the cluster's limit instead.
    """
    check_limit(limit, MAX_LISTED)
    filters = choice.keywords()
    page = ctx.run(lambda client: client.jobs(**filters, limit=limit, evicted=evicted))
    if ctx.json:
        print_json(page)
        return 0
    show_jobs(page["jobs"])
    if page.get("next_cursor"):
        note(f"There are more than {limit} jobs; see --limit.")
    return 0


def show_jobs(listed: Sequence[types.JobView]) -> None:
    """Print a table of jobs. The project, group and tags columns appear only if some job uses them."""
    used = [
        name for name in ("project", "group", "tags") if any(name in _labels(job) for job in listed)
    ]
    counts = ("STEP", "GENERATION", "RESTARTS")
    rows = (
        (
            job["job_id"],
            job["name"],
            shown_status(job),
            steps(job),
            job["generation"],
            job["restarts"],
            local_time(job.get("created_at")),
            *map(_labels(job).get, used),
            job.get("reason"),
        )
        for job in listed
    )
    columns = ("ID", "NAME", "STATUS", *counts, "CREATED", *map(str.upper, used), "REASON")
    print_table(columns, rows, empty="No jobs.", right=counts)


def show_labels(job: types.JobView | types.RunView) -> None:
    """Print a job's project, submitter, group, tags and notes."""
    for name, value in _labels(job).items():
        for number, line in enumerate(value.splitlines()):
            say(f"{'' if number else name:<12} {line}")


def _labels(job: types.JobView | types.RunView) -> dict[str, str]:
    labels = {
        "project": None if job.get("project") == DEFAULT_PROJECT else job.get("project"),
        "submitted_by": job.get("submitted_by"),
        "group": job.get("group"),
        "tags": shown_tags(job),
        "notes": job.get("notes"),
    }
    return {name: value for name, value in labels.items() if value}


def job(job_id: JobReference, /, *, ctx: Ctx) -> int:
    """Show a job, its workers and its result."""
    job_view = ctx.run(lambda client: find_job(client, job_id))
    if ctx.json:
        print_json(job_view)
    else:
        show_job(job_view)
    return 0


def show_job(found: types.JobView) -> None:
    """Print the details of the job ``found`` in human-readable form."""
    from distroml.cli.report.progress import traffic

    shown = {**found, "status": shown_status(found)}
    for name in ("job_id", "run_id", "name", "status", "reason", "generation", "restarts"):
        say(f"{name:<12} {shown.get(name, '-')}")
    say(f"{'step':<12} {steps(found)}")
    if (step := found.get("not_finite_step")) and not found.get("result"):
        say(f"{'warning':<12} the loss was first not finite at step {step}")
    layout = found.get("layout")
    strategy = _strategy(layout) if layout else ()
    for name, value in (*_protection(found), *_health(found), *_program(found), *strategy):
        say(f"{name:<12} {value}")
    if sent := traffic(found):
        say(f"{'sent':<12} {sent}")
    say(f"{'created':<12} {local_time(found.get('created_at'))}")
    show_labels(found)
    show_trackers(found)
    for name, value in _result(found):
        say(f"{'result':<12} {name}: {value}")
    if workers := found.get("workers"):
        say()
        _show_workers(workers, layout["holders"] if layout else [])


def _protection(job: types.JobView) -> Iterator[tuple[str, object]]:
    """Yield (label, value) pairs that describe what a failure would cost the job now."""
    from distroml.common.text.losses import cost_text, plan_text

    if protection := job.get("protection"):
        is_inexact, plan = protection.get("may_change_result", False), protection.get("plan")
        cost = cost_text(
            protection["loses"],
            protection["save_step"],
            protection["reason"],
            plan["restore"] if plan else None,
            may_change_result=is_inexact,
        )
        yield "protection", f"a failure now would cost {cost}"
        yield "  because", protection["reason"]
        if plan:
            yield "  plan", plan_text(plan["restore"], plan["reason"], protection["reason"])
        if protection["advice"]:
            yield "  advice", protection["advice"]
        if write := protection.get("state_write"):
            yield "  state", write["reason"]


def _health(job: types.JobView) -> Iterator[tuple[str, object]]:
    """Yield (label, value) pairs for the findings of a job's health checks."""
    if counts := job.get("anomalies"):
        kinds = ", ".join(f"{count} {kind}" for kind, count in counts.items())
        yield "anomalies", f"{kinds}; see 'distroml incidents {job['job_id']}'"
    if skips := job.get("skipped_steps"):
        yield "left out", steps_text(tuple((first, last) for first, last in skips))
    if job.get("audits_all") and not job.get("outcome"):
        yield "warning", "it has a rank on a faulty host, for lack of others"
    if (step := job.get("checkpoints", {}).get("verified_step")) is not None:
        yield "verified", f"up to the checkpoint of step {step}"


def _program(job: types.JobView) -> Iterator[tuple[str, object]]:
    """Yield (label, value) pairs that describe a job's program, code and environment."""
    from distroml.cli.report.standby import coverage, standby, why_no_rehearsal

    spec = job.get("spec", {})
    if spec.get("script"):
        yield "script", spec["script"]
        yield "standby", standby(job)
        if why := why_no_rehearsal(job):
            yield "no rehearsal", why
        if covered := coverage(job):
            yield "spares", covered
    else:
        yield "epoch", job.get("epoch", "-")
    names = ("code", "environment", "python", "after", "continues")
    yield from ((name, spec[name]) for name in names if spec.get(name))


def _strategy(layout: types.LayoutView) -> Iterator[tuple[str, object]]:
    mesh = ", ".join(f"{axis} {length}" for axis, length in layout.get("mesh", {}).items())
    shown = {**layout, "mesh": mesh}
    for name in ("strategy", "mesh", "compression", "warning"):
        if shown.get(name):
            yield name, shown[name]


def _show_workers(workers: list[types.WorkerView], holders: list[list[int]]) -> None:
    from distroml.cli.report.standby import standby_of_rank

    columns = ["RANK", "NODE", "PID", "PHASE", "STEP"]
    rows = [[worker.get(name.lower()) for name in columns] for worker in workers]
    if any(worker.get("gpu") for worker in workers):
        columns.append("GPU")
        for row, worker in zip(rows, workers, strict=True):
            row.append(short_uuid(worker.get("gpu") or "") or None)
    if any(worker.get("standby") for worker in workers):
        columns.append("STANDBY")
        for row, worker in zip(rows, workers, strict=True):
            waiting = worker.get("standby")
            row.append(waiting and standby_of_rank(waiting))
    if holders:
        columns.append("PIECES")
        for row, worker in zip(rows, workers, strict=True):
            held = (piece for piece, ranks in enumerate(holders) if worker["rank"] in ranks)
            row.append(", ".join(map(str, held)) or None)
    print_table(columns, rows, empty="", right=("RANK", "PID", "STEP"))


def _result(job: types.JobView) -> Iterator[tuple[str, object]]:
    """Yield (label, value) pairs for the result of a finished job."""
    if not (result := job.get("result")):
        return
    is_script = job.get("spec", {}).get("script")
    for name, value in result.items():
        if is_script and not value:  # a script has neither digests nor checkpoints
            continue
        if name == "metrics":
            shown = format_metrics(result, ".6g").items()
            yield name, ", ".join(f"{metric}={number}" for metric, number in shown)
        elif name == "platforms":
            yield from (("platform", _platform(view)) for view in result["platforms"])
        elif name != NOT_FINITE:
            yield name, value


def _platform(view: types.PlatformView) -> str:
    platform = convert(view, Platform)
    return f"{platform}, steps {view['first_step']} to {view['last_step']}"


def cancel(job_id: JobReference, /, *, ctx: Ctx) -> int:
    """Cancel an active job immediately."""
    return _write(ctx, job_id, AsyncClient.cancel, "is cancelled")


def stop(job_id: JobReference, /, *, ctx: Ctx) -> int:
    """Stop an active job after a final checkpoint."""
    unsaved = "stops after this step; checkpoints are off, so its state is not kept"
    return _write(
        ctx, job_id, AsyncClient.stop, "stops after a final checkpoint", without_checkpoints=unsaved
    )


def rm(job_id: JobReference, /, *, ctx: Ctx) -> int:
    """Delete a finished job."""
    return _write(ctx, job_id, AsyncClient.remove, "is removed", use=Use.DELETE)


def _write(
    ctx: Ctx,
    reference: str,
    action: Callable[[AsyncClient, str], Awaitable[Mapping[str, object]]],
    done: str,
    *,
    use: Use = Use.STEER,
    without_checkpoints: str = "",
) -> int:
    """Apply ``action`` to a job, and print a confirmation that ends with ``done``.

    ``without_checkpoints`` replaces ``done`` if the job has checkpoints disabled.
    """

    async def work(client: AsyncClient) -> tuple[types.JobView, Mapping[str, object]]:
        job_view = await find_job(client, reference, use)
        if use is Use.DELETE:
            await wait_for_trackers(client, job_view)
        return job_view, await action(client, job_view["job_id"])

    job_view, response = ctx.run(work)
    if without_checkpoints and not job_view["spec"]["checkpointing"]["enabled"]:
        done = without_checkpoints
    if action is AsyncClient.stop and job_view["spec"].get("script"):
        done = "stops once its script has had time to save"
    if response.get("outcome") == STOPPED:
        done = "is stopped"  # it did not run, or was stopped before
    ctx.show(response, f"Job {job_view['job_id']} ({job_view['name']}) {done}.")
    return 0
