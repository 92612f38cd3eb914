"""Tells the story of a cluster's job on standard error, while a command follows the job's stream."""

from __future__ import annotations

import contextlib
import time
from typing import TYPE_CHECKING, Final

from distroml.cli.report.story import Story, pointer_to
from distroml.cli.report.verdicts import COLUMNS
from distroml.cli.terminal import note
from distroml.errors import DistroMLError

if TYPE_CHECKING:
    from distroml.client import AsyncClient, types

PREFIX: Final = "distroml: "
_COLUMNS: Final = COLUMNS - len(PREFIX)
POLL_S: Final = 2.0
"""The least time between two looks at a job whose status has not changed."""


class Follower:
    """The teller of one job's story. A request that fails only delays a message."""

    def __init__(self, client: AsyncClient, job: types.JobView) -> None:
        self._client, self._job_id = client, job["job_id"]
        self._story = Story(job["name"], _COLUMNS)
        # A story skips the recoveries that are over when it first sees incidents.
        if not job.get("incidents"):
            self._story.about(job, None, time.monotonic())
        self._due_s = time.monotonic() + POLL_S

    async def hear(self, event: types.StreamMessage) -> None:
        """Look at the job if an event of its stream suggests news, and print them."""
        if event["type"] != "state" and time.monotonic() < self._due_s:
            return
        self._due_s = time.monotonic() + POLL_S
        with contextlib.suppress(DistroMLError):
            await self._catch_up(await self._client.job(self._job_id))

    async def sum_up(self, job: types.JobView) -> None:
        """Print the summary of a finished job, if it had incidents."""
        if not job.get("incidents"):
            return
        incidents: list[types.IncidentView] = []
        timeline = None
        with contextlib.suppress(DistroMLError):
            incidents = (await self._client.incidents(self._job_id))["incidents"]
            timeline = await self._client.timeline(self._job_id)
        for message in self._story.about(job, incidents, time.monotonic(), timeline):
            _tell(message)
        pointer = pointer_to(f"distroml report {self._job_id}", _COLUMNS)
        _tell([*self._story.ending(job, incidents, timeline), *pointer])

    async def _catch_up(self, job: types.JobView) -> None:
        incidents = None
        if self._story.needs_incidents(job):
            incidents = (await self._client.incidents(self._job_id))["incidents"]
        timeline = None
        if self._story.needs_timeline(incidents):
            with contextlib.suppress(DistroMLError):  # an older node has none
                timeline = await self._client.timeline(self._job_id)
        for message in self._story.about(job, incidents, time.monotonic(), timeline):
            _tell(message)


def _tell(lines: list[str]) -> None:
    for line in lines:
        note(PREFIX + line)
