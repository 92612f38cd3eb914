"""Job lookup for commands, which applies the default project and prints notes to standard error."""

from __future__ import annotations

from typing import TYPE_CHECKING

from distroml.cli.selectors import chosen_project
from distroml.cli.terminal import note
from distroml.client import AsyncClient, lookup
from distroml.client.lookup import Use as Use
from distroml.errors import NotFound

if TYPE_CHECKING:
    from distroml.client import types


async def find_job(
    client: AsyncClient, reference: str, use: Use = Use.SHOW, *, project: str | None = None
) -> types.JobView:
    """Resolve a job's id, id prefix or name, and return the job's current state."""
    return await lookup.find_job(client, reference, use, chosen_project(project), note)


async def find_file_owner(client: AsyncClient, reference: str) -> tuple[str, types.JobView | None]:
    """Resolve ``reference`` to a job, which may be a deleted job that left files behind.

    Returns the job's id, and the job itself or ``None`` if it was deleted.
    """
    try:
        job = await find_job(client, reference)
    except NotFound:
        if (job_id := await lookup.find_removed(client, reference, chosen_project(None))) is None:
            raise
        note(f"Job {job_id} was removed; these are the files that it left.")
        return job_id, None
    return job["job_id"], job
