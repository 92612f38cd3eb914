"""Submitting, awaiting and removing the jobs of a self-test."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import Callable, Collection, Sequence
from importlib import resources
from typing import TYPE_CHECKING, Final

from distroml.client.asynchronous import AsyncClient, Json
from distroml.client.calls.jobs import TERMINAL_NAMES
from distroml.client.code.package import Package
from distroml.client.submission import Submission
from distroml.errors import Conflict, NotFound
from distroml.sdk.selftest.hardware import NodeCapacity
from distroml.sdk.selftest.records import Outcome, Record, record_in
from distroml.spec.node_labels import NAME_LABEL

if TYPE_CHECKING:
    from distroml.client import types

POLL_S: Final = 0.2
QUEUE_TIMEOUT_S: Final = 60.0
RUN_TIMEOUT_S: Final = 420.0
"""The timeout of one job. It exceeds a generation's start timeout, so that the cluster reports its own reason first."""
END_TIMEOUT_S: Final = 30.0
ORPHAN_LIMIT_S: Final = 1800
"""The jobs' time limit, after which the cluster stops them even if the client was killed."""
LOWEST_PRIORITY: Final = -1000
MAX_LINES: Final = 10_000


class NoRoom(Exception):
    """A job did not get its slots. The text is the cluster's reason."""


class Jobs:
    """The jobs of one self-test. They share a group, so cleanup finds even a job whose submission got no response."""

    def __init__(self, client: AsyncClient, project: str | None) -> None:
        self._client, self._project = client, project
        self._package = _programs()
        self.group = f"selftest-{secrets.token_hex(4)}"
        self._sending: asyncio.Task[types.JobView] | None = None
        self.names: set[str] = set()
        """The user and project names, known once a job has been accepted."""

    async def submit(
        self, name: str, on: Sequence[NodeCapacity], workers: int, fields: Json
    ) -> str:
        """Submit a job with the specification ``fields``, and return its id.

        The job is restricted to the nodes in ``on``, which must share a GPU model.
        """
        gpus = {"gpus_per_worker": 1, "gpu_model": on[0].model[:63]} if on[0].model else {}
        document = {
            "name": f"selftest-{name}",
            "group": self.group,
            "priority": LOWEST_PRIORITY,
            "time_limit_s": ORPHAN_LIMIT_S,
            "node_selector": f"{NAME_LABEL} in ({','.join(place.name for place in on)})",
            "max_restarts": 0,
            **({"project": self._project} if self._project else {}),
            **({"standby": False} if "script" in fields else {}),
            **fields,
            "resources": {"workers": workers, **gpus, **fields.get("resources", {})},
        }
        # Shield the request: if it were interrupted, the cluster could still commit it after ``clear`` has listed the
        # jobs.
        self._sending = asyncio.create_task(Submission(document, self._package).send(self._client))
        job = await asyncio.shield(self._sending)
        self.names |= {job["project"], job["submitted_by"]}
        return job["job_id"]

    async def run(
        self, name: str, on: Sequence[NodeCapacity], workers: int, fields: Json
    ) -> Outcome:
        return await self.outcome(await self.submit(name, on, workers, fields))

    async def outcome(
        self, job_id: str, enough: Callable[[Outcome], bool] | None = None
    ) -> Outcome:
        """Wait until a job finishes, or is running and satisfies the predicate ``enough``, and return its outcome.

        A job that exceeds ``RUN_TIMEOUT_S`` is cancelled.

        Raises:
            NoRoom: the job was queued for longer than ``QUEUE_TIMEOUT_S``.
        """
        began = last_unqueued = time.monotonic()
        while (job := await self._client.job(job_id))["status"] not in TERMINAL_NAMES:
            now = time.monotonic()
            if job["status"] != "QUEUED":
                last_unqueued = now
            if now - last_unqueued > QUEUE_TIMEOUT_S:
                raise NoRoom(job["reason"])
            if now - began > RUN_TIMEOUT_S:
                late = f"still {job['status']} after {RUN_TIMEOUT_S:g} s: {job['reason']}"
                await self.end(job_id)  # the next one needs its slots
                return await self._read(job, late)
            if enough and job["status"] == "RUNNING" and enough(seen := await self._read(job, "")):
                return seen
            await asyncio.sleep(POLL_S)
        # The last lines may reach a node after the job's end does; its stream ends once they are there.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(END_TIMEOUT_S):
                async for _ in self._client.stream(job_id, "now", types=("state",)):
                    pass
        is_complete = job["status"] == "COMPLETED"
        return await self._read(job, "" if is_complete else f"{job['status']}: {job['reason']}")

    async def _read(self, job: types.JobView, problem: str) -> Outcome:
        lines = (await self._client.logs(job["job_id"], tail=MAX_LINES))["lines"]
        records: list[Record | None] = [record_in(entry["line"], entry["rank"]) for entry in lines]
        return Outcome(
            job_id=job["job_id"],
            problem=problem,
            digest=job["result"]["state_digest"] if job["result"] else "",
            failures=job["incidents"],
            records=tuple(filter(None, records)),
        )

    async def end(self, job_id: str) -> None:
        with contextlib.suppress(Conflict, NotFound):  # it has just ended
            await self._client.cancel(job_id)

    async def clear(self, keep: Collection[str]) -> None:
        """Cancel all active jobs of the self-test, and remove all except the failed ones and those in ``keep``."""
        if self._sending:
            await asyncio.gather(self._sending, return_exceptions=True)
        jobs, cursor = [], None
        while True:
            page = await self._client.jobs(group=self.group, project=self._project, cursor=cursor)
            jobs += page["jobs"]
            if not (cursor := page["next_cursor"]):
                break
        for job in jobs:
            if job["status"] not in TERMINAL_NAMES:
                await self.end(job["job_id"])
        for job in jobs:
            if job["job_id"] not in keep and job["status"] != "FAILED":
                with contextlib.suppress(NotFound):
                    await self._client.remove(job["job_id"])


def _programs() -> Package:
    folder = resources.files(__package__) / "programs"
    sources = (file for file in folder.iterdir() if file.name.endswith(".py"))
    return Package().adding({f"selftest/{file.name}": file.read_bytes() for file in sources})
