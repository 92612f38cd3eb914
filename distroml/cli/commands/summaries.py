"""``distroml summary``: show the progress of jobs."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter

from distroml.cli.commands.jobs import MAX_LISTED
from distroml.cli.context import Ctx, print_json, print_table
from distroml.cli.lookup import find_job
from distroml.cli.selectors import EVERY_JOB, JobFilter, check_limit
from distroml.cli.terminal import note
from distroml.client import AsyncClient
from distroml.client.job_document import format_number, shown_status, steps
from distroml.errors import InvalidRequest

if TYPE_CHECKING:
    from distroml.client import types

_NUMBERS = ("STEP", "STEPS/S", "ELAPSED", "ETA", "LOSS")


def summary(
    job_id: Annotated[str | None, Parameter(name="ID")] = None,
    /,
    *,
    choice: JobFilter = EVERY_JOB,
    limit: int = 50,
    ctx: Ctx,
) -> int:
    """Show steps, rate, time left and loss of one job, or of the newest.

    Args:
        job_id: job id, a unique prefix of one, or a name.
        limit: maximum number of results, 1 to 10000.
    """
    check_limit(limit, MAX_LISTED)
    if job_id is not None and choice != EVERY_JOB:
        raise InvalidRequest("Give either a job, or options that filter jobs.")

    async def work(client: AsyncClient) -> types.JobSummaryList:
        if job_id is None:
            return await client.summaries(**choice.keywords(), limit=limit)
        job_summary = await client.summary((await find_job(client, job_id))["job_id"])
        return {"summaries": [job_summary], "next_cursor": None}

    page = ctx.run(work)
    if ctx.json:
        print_json(page if job_id is None else page["summaries"][0])
        return 0
    rows = map(_row, page["summaries"])
    print_table(("ID", "NAME", "STATUS", *_NUMBERS), rows, empty="No jobs.", right=_NUMBERS)
    if page.get("next_cursor"):
        note(f"There are more than {limit} jobs; see --limit.")
    return 0


def _row(job: types.JobSummary) -> tuple[object, ...]:
    times = [
        None if seconds is None else timedelta(seconds=round(seconds))
        for seconds in (job["elapsed_s"], job["eta_s"])
    ]
    rate, loss = format_number(job, "steps_per_s", ".4g"), format_number(job, "loss", ".6g")
    return (job["job_id"], job["name"], shown_status(job), steps(job), rate, *times, loss)
