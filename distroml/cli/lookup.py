"""Finding the job that the user typed, with the project and the notes of the command line."""

from __future__ import annotations

from typing import TYPE_CHECKING

from distroml.cli.selectors import chosen_project
from distroml.cli.terminal import note
from distroml.client import AsyncClient, lookup
from distroml.client.lookup import Use as Use

if TYPE_CHECKING:
    from distroml.client import types


async def find_job(
    client: AsyncClient, reference: str, use: Use = Use.SHOW, *, project: str | None = None
) -> types.JobView:
    """The job that ``reference`` means, as it is now."""
    return await lookup.find_job(client, reference, use, chosen_project(project), note)
