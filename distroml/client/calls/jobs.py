"""Client methods for jobs."""

from __future__ import annotations

import asyncio
import os
import time
from typing import TYPE_CHECKING

import msgspec

from distroml.client.calls.base import Calls, NoContent, blocking, job_path, new_key
from distroml.client.calls.experiments import TagsLike, job_filter_params
from distroml.client.code.package import Package, pack
from distroml.client.code.upload import upload
from distroml.client.transport.session import Json
from distroml.errors import Unavailable
from distroml.model import TERMINAL, levels
from distroml.spec import JobSpec
from distroml.spec.names import DEFAULT_PROJECT

if TYPE_CHECKING:
    from distroml.client import types

WAIT_POLL_S = 0.25

TERMINAL_NAMES = frozenset(status.value for status in TERMINAL)


class JobCalls(Calls):
    """The ``AsyncClient`` methods that submit, list, stop and delete jobs."""

    async def submit(
        self, spec: JobSpec | Json | bytes, *, key: str | None = None
    ) -> types.JobView:
        """Submit a job and return it.

        Args:
            spec: a JobSpec, or its JSON document as a dictionary or bytes. In a JobSpec, the project "default" counts
                as unspecified.
            key: your own idempotency key, for retries across processes; default: a random one.
        """
        if isinstance(spec, JobSpec):
            # So that an older node can read any spec that it supports.
            spec = levels.oldest_encoding(spec)
            if spec.project == DEFAULT_PROJECT:
                spec = msgspec.structs.replace(spec, project=msgspec.UNSET)
        body = spec if isinstance(spec, bytes) else msgspec.json.encode(spec)
        return await self._call("POST", "/api/jobs", body=body, key=key or new_key())

    async def upload_code(self, directory: str | os.PathLike[str] | Package) -> str:
        """Upload a directory, and return the name to use as a specification's ``code``.

        Only files that the cluster does not already have are sent.

        Raises:
            InvalidSpec: the directory cannot be read, or is over a limit.
        """
        package = (
            directory
            if isinstance(directory, Package)
            else await asyncio.to_thread(pack, directory)
        )
        return await upload(self._transport, package)

    async def jobs(
        self,
        *,
        status: str | None = None,
        name: str | None = None,
        project: str | None = None,
        group: str | None = None,
        tags: TagsLike = (),
        limit: int | None = None,
        cursor: str | None = None,
        evicted: bool = False,
        brief: bool = False,
    ) -> types.JobList:
        """Return one page of jobs, newest first: ``{"jobs": [...], "next_cursor": ...}``.

        With ``evicted``, list the finished jobs that were evicted at the cluster's limit instead. ``job`` explains ``brief``.
        """
        params = {
            **job_filter_params(status, name, project, group, tags),
            "limit": limit,
            "cursor": cursor,
            "brief": "true" if brief else None,
        }
        if evicted:
            params["evicted"] = "true"
        return await self._call("GET", "/api/jobs", params=params)

    async def job(self, job_id: str, *, brief: bool = False) -> types.JobView:
        """Return a job's current state, including its workers and result.

        With ``brief``, a node of a ``distroml-run`` with more than 16 nodes lists only its own ranks and spares.
        """
        return await self._call(
            "GET", job_path(job_id), params={"brief": "true"} if brief else None
        )

    async def cancel(self, job_id: str, *, key: str | None = None) -> NoContent | types.JobView:
        """Cancel an active job immediately and return it. The result is empty if the job has since been deleted.

        Raises:
            Conflict: the job is already COMPLETED or FAILED (``remove`` deletes it).
        """
        return await self._delete(job_id, "cancel", key)

    async def remove(self, job_id: str, *, key: str | None = None) -> NoContent:
        """Delete a finished job.

        Raises:
            Conflict: the job is still active (``cancel`` ends it).
        """
        return await self._delete(job_id, "remove", key)

    async def stop(self, job_id: str, *, key: str | None = None) -> types.JobView:
        """Request that an active job stop after a final checkpoint, and return the job."""
        return await self._call("POST", job_path(job_id, "stop"), key=key or new_key())

    async def wait(self, job_id: str, timeout_s: float | None = None) -> types.JobView:
        """Wait until a job is COMPLETED, FAILED or CANCELLED, retrying through outages, and return it.

        Raises:
            TimeoutError: the job did not finish within ``timeout_s`` (None waits indefinitely).
        """
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        status, trouble = "unknown", ""
        while deadline is None or time.monotonic() < deadline:
            try:
                job = await self.job(job_id)
            except Unavailable as error:
                trouble = f"; last error: {error.detail}"
            else:
                status, trouble = str(job.get("status")), ""
                if status in TERMINAL_NAMES:
                    return job
            await asyncio.sleep(WAIT_POLL_S)
        raise TimeoutError(
            f"Job {job_id} was not finished after {timeout_s:g} s; its status was {status}{trouble}."
        )

    async def _delete(self, job_id: str, only: str, key: str | None) -> NoContent | types.JobView:
        """Send a DELETE for a job, restricted by ``only`` to "cancel" or "remove".

        An unrestricted DELETE would cancel an active job but remove a finished one.
        """
        return await self._call(
            "DELETE", job_path(job_id), params={"only": only}, key=key or new_key()
        )


class BlockingJobCalls:
    """Synchronous versions of the ``JobCalls`` methods, for ``Client``."""

    submit = blocking(JobCalls.submit)
    upload_code = blocking(JobCalls.upload_code)
    jobs = blocking(JobCalls.jobs)
    job = blocking(JobCalls.job)
    cancel = blocking(JobCalls.cancel)
    remove = blocking(JobCalls.remove)
    stop = blocking(JobCalls.stop)
    wait = blocking(JobCalls.wait)
