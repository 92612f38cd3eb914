"""Job operations of a Slurm allocation: pause, resume, stream output and download results."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from distroml.client import AsyncClient, Json
from distroml.client.downloads import download
from distroml.common.decoders import convert
from distroml.deploy.slurm.state import StateDirectory
from distroml.errors import Conflict, NotFound, Unavailable
from distroml.model import ACTIVE, JobStatus
from distroml.security.certificates import write_new
from distroml.spec import Resources

POLL_S: Final = 0.5


def slots_needed(spec: Json) -> int:
    """Return the minimum number of slots that a job can run with."""
    return convert(spec.get("resources", {}), Resources).fewest


async def list_jobs(
    client: AsyncClient, *, status: str | None = None, tags: Sequence[str] = ()
) -> list[Json]:
    """Return all matching jobs, newest first, following pagination."""
    jobs: list[Json] = []
    cursor = None
    while True:
        page = await client.jobs(status=status, tags=tags, cursor=cursor)
        jobs += map(dict, page["jobs"])
        if not (cursor := page["next_cursor"]):
            return jobs


async def running_or_waiting(client: AsyncClient) -> list[Json]:
    """Return the active jobs that are not paused."""
    return await list_jobs(client, status=",".join(ACTIVE - {JobStatus.PAUSED}))


async def pause_all(client: AsyncClient, state: StateDirectory) -> None:
    """Pause all active jobs and wait until they are saved. The caller must apply a timeout."""
    while True:
        with contextlib.suppress(Unavailable):
            if not (jobs := await running_or_waiting(client)):
                return
            await _pause(client, state, [job for job in jobs if not job["pause_requested"]])
        await asyncio.sleep(POLL_S)


async def _pause(client: AsyncClient, state: StateDirectory, jobs: Sequence[Json]) -> None:
    handover, ids = state.handover(), {job["job_id"] for job in jobs}
    if ids - handover.paused:  # record first, or a crash would leave them paused forever
        state.hand_over(replace(handover, paused=handover.paused | ids))
    for job in jobs:
        with contextlib.suppress(Conflict, NotFound):  # it is ending
            await client.pause(job["job_id"])


async def resume_all(client: AsyncClient, state: StateDirectory, *also: str) -> None:
    """Resume the jobs that ``pause_all`` paused, and the job ids in ``also``."""
    handover = state.handover()
    for job_id in (*also, *sorted(handover.paused)):
        with contextlib.suppress(Conflict, NotFound):  # it has ended
            await client.resume(job_id)
    state.hand_over(replace(handover, paused=frozenset()))


async def show_output(client: AsyncClient, job: Json, say: Callable[[str], None]) -> None:
    """Stream a job's worker output to ``say``, skipping what earlier allocations printed."""
    has_begun = job["status"] in (JobStatus.STARTING, JobStatus.RUNNING, JobStatus.CHECKPOINTING)
    first_generation = job["generation"] + (0 if has_begun else 1)
    cursor = None
    while True:
        with contextlib.suppress(Unavailable):
            async with contextlib.aclosing(client.stream_logs(job["job_id"], cursor)) as events:
                async for event in events:
                    if event["type"] != "resource":
                        cursor = event["cursor"]
                    if event["type"] == "log" and event["generation"] >= first_generation:
                        say(f"[{event['rank']}] {event['line']}")
            return
        await asyncio.sleep(POLL_S)


async def keep_results(client: AsyncClient, job: Json, state: StateDirectory) -> Path:
    """Download a finished job's files or model to the state directory, and return their folder.

    They are stored as plain files because the API is gone once the allocation ends.
    """
    job_id: str = job["job_id"]
    folder = state.results / job_id
    record = folder / "job.json"  # written last, to mark the folder as complete
    if record.exists():
        return folder
    folder.mkdir(parents=True, exist_ok=True)
    if job["spec"].get("script"):
        if (await client.files(job_id))["files"]:
            await download(client, job_id, ".", folder / "files", force=True)
    elif (step := job["checkpoints"]["newest_step"]) is not None:
        await client.export_checkpoint(job_id, step, folder / "model.safetensors")
    write_new(record, msgspec.json.format(msgspec.json.encode(job)), mode=0o644, force=True)
    return folder
