"""``distroml pause`` and ``distroml resume``."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from distroml.cli.context import Ctx, JobReference
from distroml.cli.lookup import Use, find_job
from distroml.client import AsyncClient
from distroml.client.job_document import shown_status
from distroml.errors import Conflict
from distroml.model import ADMITTED, JobStatus

if TYPE_CHECKING:
    from distroml.client import types

POLL_S = 0.25


def pause(job_id: JobReference, /, *, wait: bool = False, ctx: Ctx) -> int:
    """Save a job's state at a step boundary and free its slots, until 'distroml resume'.

    Args:
        wait: return only once it is PAUSED.
    """

    async def work(client: AsyncClient) -> types.JobView:
        job = await client.pause((await find_job(client, job_id, Use.STEER))["job_id"])
        while wait and job["status"] in ADMITTED and job["pause_requested"]:
            await asyncio.sleep(POLL_S)
            job = await client.job(job["job_id"])
        return job

    job = ctx.run(work)
    if job["status"] == JobStatus.PAUSED:
        return _report(ctx, job, f"is {job['reason']}")
    if wait:
        raise Conflict(f"Job {job['job_id']} is {shown_status(job)}, not paused: {job['reason']}.")
    saved = "its script has had time to save" if job["spec"].get("script") else "its state is saved"
    return _report(ctx, job, f"pauses once {saved}")


def resume(job_id: JobReference, /, *, ctx: Ctx) -> int:
    """Resume a paused job; it keeps its place in the queue."""

    async def work(client: AsyncClient) -> tuple[types.JobView, types.JobView]:
        before = await find_job(client, job_id, Use.STEER)
        return before, await client.resume(before["job_id"])

    before, job = ctx.run(work)
    if not before["pause_requested"]:
        return _report(ctx, job, f"was not paused; it is {job['status']}")
    return _report(ctx, job, "resumes as soon as it has slots")


def _report(ctx: Ctx, job: types.JobView, what: str) -> int:
    ctx.show(job, f"Job {job['job_id']} ({job['name']}) {what}.")
    return 0
