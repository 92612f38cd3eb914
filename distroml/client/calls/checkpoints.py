"""Client methods for checkpoints."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from distroml.client.calls.base import LONG_TIMEOUT_S, blocking, job_path, new_key
from distroml.client.calls.jobs import TERMINAL_NAMES, WAIT_POLL_S, JobCalls
from distroml.errors import Conflict, Unavailable

if TYPE_CHECKING:
    from distroml.client import types

SAVE_TIMEOUT_S = 300.0
"""Default time to wait for a requested checkpoint to be committed."""


class CheckpointCalls(JobCalls):
    """The ``AsyncClient`` methods for checkpoints."""

    async def checkpoints(self, job_id: str) -> types.CheckpointList:
        """List a job's retained, committed checkpoints."""
        return await self._call("GET", job_path(job_id, "checkpoints"))

    async def checkpoint(self, job_id: str, step: int) -> types.CheckpointDetail:
        """Return the details of a job's checkpoint at ``step``, including its files and tensors."""
        return await self._call("GET", job_path(job_id, "checkpoints", str(step)))

    async def request_checkpoint(
        self, job_id: str, *, key: str | None = None
    ) -> types.SaveRequestView:
        """Request a checkpoint at a running job's next step boundary, without waiting for it.

        Raises:
            Conflict: the job is not running, or has checkpoints disabled.
        """
        return await self._call("POST", job_path(job_id, "checkpoint"), key=key or new_key())

    async def checkpoint_now(
        self, job_id: str, timeout_s: float = SAVE_TIMEOUT_S
    ) -> types.CheckpointView:
        """Request a checkpoint from a running job, wait until it is committed, and return it.

        If the job finishes in the meantime, its final checkpoint is returned.

        Raises:
            Conflict: the job is not running, has checkpoints disabled, or finished without one.
            TimeoutError: no checkpoint was committed within ``timeout_s``. The request stays pending.
        """
        deadline = time.monotonic() + timeout_s
        request = (await self.request_checkpoint(job_id))["save_request"]
        trouble = ""
        while time.monotonic() < deadline:
            try:
                job, page = await self.job(job_id), await self.checkpoints(job_id)
            except Unavailable as error:
                trouble = f"; last error: {error.detail}"
            else:
                ended = job["status"] in TERMINAL_NAMES
                if (saved := _satisfying(page, job, request, ended=ended)) is not None:
                    return saved
                if ended:
                    raise Conflict(
                        f"Job {job_id} is {job['status']} and saved no checkpoint meanwhile: {job['reason']}",
                        status=job["status"],
                    )
            await asyncio.sleep(WAIT_POLL_S)
        raise TimeoutError(
            f"Job {job_id} has not committed a checkpoint within {timeout_s:g} s{trouble}; it keeps trying."
        )

    async def remove_checkpoint(self, job_id: str, step: int, *, key: str | None = None) -> None:
        """Remove a job's checkpoint at ``step``. Its files are deleted in the background.

        Raises:
            Conflict: the checkpoint is an active job's newest, or another checkpoint or job needs it.
        """
        path = job_path(job_id, "checkpoints", str(step))
        await self._transport.call("DELETE", path, key=key or new_key())

    async def verify_checkpoint(
        self, job_id: str, step: int, timeout_s: float = LONG_TIMEOUT_S
    ) -> types.VerificationView:
        """Verify every byte of a checkpoint against its committed hashes: ``{"ok": ..., "files": [...]}``.

        A node reads the files; they are not downloaded.
        """
        path = job_path(job_id, "checkpoints", str(step), "verify")
        return await self._call("POST", path, timeout_s=timeout_s)

    async def export_checkpoint(
        self,
        job_id: str,
        step: int,
        target: str | Path,
        *,
        everything: bool = False,
        values: bool = False,
        timeout_s: float = LONG_TIMEOUT_S,
    ) -> int:
        """Download a checkpoint as a single verified safetensors file, and return its size in bytes.

        Args:
            everything: include the optimizer's tensors, under the prefix ``optimizer.``.
            values: include the tensors of ``state.values`` and of the adapter's attributes, under ``values/``.

        Raises:
            OSError: ``target`` cannot be written.
        """
        path = job_path(job_id, "checkpoints", str(step), "export")
        params = {"all": "true" if everything else None, "values": "true" if values else None}
        return await self._transport.download(
            path, Path(target), params=params, timeout_s=timeout_s
        )

    async def import_checkpoints(
        self,
        store: str,
        *,
        job: str | None = None,
        verify: bool = False,
        project: str | None = None,
        from_project: str | None = None,
        timeout_s: float = LONG_TIMEOUT_S,
    ) -> types.ImportView:
        """Import the checkpoints in a store as those of finished jobs. The call is safe to repeat.

        Args:
            store: the store's location, as in a specification's ``checkpointing.store``.
            job: import only the checkpoints of the job with this id.
            verify: read every byte first, and skip checkpoints that fail verification.
            project: import only this project's jobs. Jobs with no recorded project are assigned to it.
            from_project: import only the jobs of this project, and assign them to ``project``.
        """
        optional = {"project": project, "from_project": from_project}  # unknown to older nodes
        named = {name: value for name, value in optional.items() if value is not None}
        body = msgspec.json.encode({"store": store, "job": job, "verify": verify, **named})
        return await self._call("POST", "/api/checkpoints/import", body=body, timeout_s=timeout_s)

    async def leftovers(self, *, project: str | None = None) -> types.LeftoverList:
        """List the files that deleted jobs left in stores. They count against their project's quota."""
        query = {"project": project}
        return await self._call("GET", "/api/checkpoints/leftovers", params=query)

    async def free_leftovers(
        self, *job_ids: str, all: bool = False, project: str | None = None
    ) -> types.FreedView:
        """Permanently delete the files left by the given deleted jobs, or by every deleted job if ``all``.

        Raises:
            NotFound: no leftover files are known for one of the jobs.
            Conflict: another job starts from one of the checkpoints.
        """
        body = msgspec.json.encode({"jobs": job_ids, "all": all, "project": project})
        return await self._call("POST", "/api/checkpoints/free", body=body)


class BlockingCheckpointCalls:
    """Synchronous versions of the ``CheckpointCalls`` methods, for ``Client``."""

    checkpoints = blocking(CheckpointCalls.checkpoints)
    checkpoint = blocking(CheckpointCalls.checkpoint)
    request_checkpoint = blocking(CheckpointCalls.request_checkpoint)
    checkpoint_now = blocking(CheckpointCalls.checkpoint_now)
    remove_checkpoint = blocking(CheckpointCalls.remove_checkpoint)
    verify_checkpoint = blocking(CheckpointCalls.verify_checkpoint)
    export_checkpoint = blocking(CheckpointCalls.export_checkpoint)
    import_checkpoints = blocking(CheckpointCalls.import_checkpoints)
    leftovers = blocking(CheckpointCalls.leftovers)
    free_leftovers = blocking(CheckpointCalls.free_leftovers)


def _satisfying(
    page: types.CheckpointList, job: types.JobView, request: int, *, ended: bool
) -> types.CheckpointView | None:
    """Return the first checkpoint that satisfies a save request, else a finished job's final one, else ``None``."""
    rows = [row for row in page["checkpoints"] if row["status"] == "COMMITTED"]
    if page["saved_request"] >= request:
        return next((row for row in rows if row["save_request"] >= request), rows[-1])
    result = job.get("result")
    final = result.get("checkpoint_step") if result else None
    return next((row for row in rows if ended and row["step"] == final), None)
