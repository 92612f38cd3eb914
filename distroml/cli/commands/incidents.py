"""Incidents of a job: what failed, why, and what the recovery cost."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from distroml.cli.commands.stacks import print_stacks
from distroml.cli.context import Ctx, JobReference, print_json, print_table
from distroml.cli.lookup import find_job
from distroml.cli.report.verdicts import verdict_lines
from distroml.cli.terminal import log_line, say
from distroml.client import AsyncClient
from distroml.errors import NotFound

if TYPE_CHECKING:
    from distroml.client import types

PHASES = ("detect", "decide", "abort", "rendezvous", "restore", "first_step", "total")
_NUMBERS = ("STEPS LOST", *(f"{phase.upper().replace('_', ' ')} ms" for phase in PHASES))
COLUMNS = ("#", "GENERATION", "REASON", "STATE FROM", *_NUMBERS)


def incidents(job_id: JobReference, /, *, stacks: int | None = None, ctx: Ctx) -> int:
    """List a job's failures and recoveries, with the verdict on the last and the stacks of its last hang.

    Args:
        stacks: show only the stacks of the incident with this number.
    """

    async def work(client: AsyncClient) -> tuple[types.JobView, types.IncidentList]:
        job = await find_job(client, job_id)
        return job, await client.incidents(job["job_id"])

    job, page = ctx.run(work)
    hangs = {
        row["number"]: taken
        for row in page["incidents"]
        if (taken := row.get("cause", {}).get("stacks"))
    }
    if stacks is not None and stacks not in hangs:
        others = f"these have: {', '.join(map(str, hangs))}" if hangs else "only hangs have them"
        raise NotFound(f"Job {page['job_id']} has no incident {stacks} with stacks; {others}.")
    if ctx.json:
        print_json(page if stacks is None else hangs[stacks])
    elif stacks is not None:
        _print_hang(stacks, hangs[stacks])
    else:
        print_incidents(page["incidents"], job)
        _print_last_verdict(page["incidents"])
        _print_first_error(page["incidents"])
        if hangs:
            say()
            _print_hang(max(hangs), hangs[max(hangs)])
    return 0


def print_incidents(rows: Iterable[types.IncidentView], job: types.JobView | None = None) -> None:
    """Print the table of a job's incidents. An unfinished recovery shows ``-``.

    If ``job`` is given and its loss or newest checkpoint is not finite, a line below the table says so.
    """
    trouble = _not_finite_text(job) if job else ""
    print_table(
        COLUMNS,
        (
            (
                row.get("number"),
                _generations_text(row),
                row.get("reason"),
                row.get("source") or None,
                row.get("steps_lost"),
                *((row.get("phases_ms") or {}).get(phase) for phase in PHASES),
            )
            for row in rows
        ),
        empty="No worker or node was lost." if trouble else "Nothing failed.",
        right=("#", *_NUMBERS),
    )
    if trouble:
        say(trouble)


def _generations_text(row: types.IncidentView) -> str:
    if not row.get("ends_generation", True):
        return str(row.get("generation"))
    return f"{row.get('generation')} → {row.get('next_generation') or '-'}"


def _not_finite_text(job: types.JobView) -> str:
    """Describe a job's non-finite loss or checkpoint, or return an empty string if none is known."""
    if step := job.get("not_finite_step"):
        return f"The loss was first not finite at step {step}."
    if job.get("checkpoints", {}).get("newest_finite") is False:
        return f"The checkpoint of step {job['checkpoints']['newest_step']} is not finite."
    loss = job.get("not_finite", {}).get("loss")
    return f"The newest loss is {loss}." if loss else ""


def _print_hang(number: int, stacks: types.Stacks) -> None:
    say(f"Incident {number}, the stacks before the ranks were ended (most recent call last):")
    print_stacks(stacks)


def _print_last_verdict(rows: Sequence[types.IncidentView]) -> None:
    if rows and (verdict := rows[-1].get("verdict")):
        say()
        for line in verdict_lines(verdict, f"Incident {rows[-1]['number']}: ", is_whole=True):
            say(line)


def _print_first_error(rows: Sequence[types.IncidentView]) -> None:
    """Print the last failed worker's own output: its traceback, else its last lines."""
    for row in reversed(rows):
        cause = row.get("cause", {})
        output = (cause.get("traceback") or "").splitlines() or cause.get("last_lines") or ()
        if output:
            rank, node = cause.get("rank"), cause.get("node")
            say()
            say(f"Incident {row['number']}, rank {rank} on {node}:")
            for line in output:
                say(f"  {log_line(line, colours=False)}")
            return
