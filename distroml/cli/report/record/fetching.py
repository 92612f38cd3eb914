"""Asks the API for what a record holds."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

from distroml.cli.report.page.requests import bulk_requests, job_request, story_requests
from distroml.cli.report.record.format import Answer, Record, timestamp
from distroml.cli.report.record.secrets import values_in_spec, without_arguments
from distroml.errors import DistroMLError, InvalidRequest, NotFound
from distroml.security.secret_values import Secrets

if TYPE_CHECKING:
    from distroml.client import AsyncClient

_TIMES: Final = "&times=true"
"""The end of the request for curves, which older nodes refuse."""


def each_bulk_request(job_id: str, bodies: Mapping[str, Any]) -> Iterator[str]:
    """Yield each big request once. The caller adds the answers to ``bodies``, since they lead to further requests."""
    asked: set[str] = set()
    while due := [path for path in bulk_requests(job_id, bodies) if path not in asked]:
        asked.update(due)
        yield from due


async def record_of_job(client: AsyncClient, job_id: str, note: Callable[[str], None]) -> Record:
    """Fetch the record of a cluster's job.

    Args:
        note: is told of a part that the record lacks.
    """
    from distroml.client.calls.base import document_at  # imported late: records need no client

    job = job_request(job_id)
    bodies: dict[str, Any] = {}
    needed = (job, f"{job}/incidents")

    async def answer(path: str) -> dict[str, Any]:
        try:
            return await document_at(client, path)
        except InvalidRequest:
            if not path.endswith(_TIMES):
                raise
            return await document_at(client, path.removesuffix(_TIMES))

    async def fetch(path: str) -> None:
        try:
            bodies[path] = await answer(path)
        except DistroMLError as error:
            if path in needed:
                raise
            part = path.partition("?")[0].removeprefix(f"{job}/").partition("/")[0]
            why = "The node's version has no route for that." if isinstance(error, NotFound) else error  # fmt: skip
            note(f"The page lacks the job's {part}. {why}")

    for path in story_requests(job_id):
        await fetch(path)
    for path in each_bulk_request(job_id, bodies):
        await fetch(path)
    secrets = Secrets(values_in_spec(bodies[job]["spec"]))
    bodies[job] = without_arguments(bodies[job])
    responses = {path: Answer(200, secrets.within(body)) for path, body in bodies.items()}
    return Record(job_id=job_id, recorded_at=timestamp(time.time()), responses=responses)
