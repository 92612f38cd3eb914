"""``distroml queue`` and ``distroml priority``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from distroml.cli.context import Ctx, JobReference, print_json, print_table
from distroml.cli.lookup import Use, find_job
from distroml.cli.selectors import Project, chosen_project
from distroml.cli.terminal import note
from distroml.client import AsyncClient

if TYPE_CHECKING:
    from distroml.client import types


def queue(*, project: Project = None, limit: int = 50, ctx: Ctx) -> int:
    """List the waiting jobs in their current scheduling order.

    Args:
        limit: maximum number of results.
    """
    page = ctx.run(lambda client: client.queue(project=chosen_project(project), limit=limit))
    if ctx.json:
        print_json(page)
        return 0
    print_table(
        ("PLACE", "JOB", "NAME", "PROJECT", "PRIORITY", "REASON"),
        (
            (
                job["position"],
                job["job_id"],
                job["name"],
                job["project"],
                job["priority"],
                job["wait"]["reason"],
            )
            for job in page["jobs"]
        ),
        empty="No job is waiting.",
        right=("PLACE", "PRIORITY"),
    )
    if more := page["total"] - len(page["jobs"]):
        note(f"{more} more are waiting; raise --limit to see them.")
    return 0


def priority(job_id: JobReference, priority: int, /, *, ctx: Ctx) -> int:
    """Change a job's priority.

    Args:
        priority: from -1000 to 1000; within a project, the higher one goes first.
    """

    async def work(client: AsyncClient) -> types.JobView:
        job = await find_job(client, job_id, Use.STEER)
        return await client.set_priority(job["job_id"], priority)

    job = ctx.run(work)
    ctx.show(job, f"Job {job['job_id']} ({job['name']}) has priority {priority} now.")
    return 0
