"""The clients' methods for checkpoints."""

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
"""How long a checkpoint that was asked for is waited for."""


class CheckpointCalls(JobCalls):
    """A part of ``AsyncClient``."""

    async def checkpoints(self, job_id: str) -> types.CheckpointList:
        """The checkpoints of a job that are in the log and kept."""
        return await self._call("GET", job_path(job_id, "checkpoints"))

    async def checkpoint(self, job_id: str, step: int) -> types.CheckpointDetail:
        """One checkpoint with its files and tensors."""
        return await self._call("GET", job_path(job_id, "checkpoints", str(step)))

    async def request_checkpoint(
        self, job_id: str, *, key: str | None = None
    ) -> types.SaveRequestView:
        """Have a running job save a checkpoint at the next step boundary; does not wait for it.

        Raises:
            Conflict: the job does not run, or saves no checkpoints.
        """
        return await self._call("POST", job_path(job_id, "checkpoint"), key=key or new_key())

    async def checkpoint_now(
        self, job_id: str, timeout_s: float = SAVE_TIMEOUT_S
    ) -> types.CheckpointView:
        """Have a running job save a checkpoint, and wait for its commit. Returns the checkpoint.

        If the job ends meanwhile, its final checkpoint is returned.

        Raises:
            Conflict: the job does not run, saves no checkpoints, or ended without one.
            TimeoutError: none was committed within ``timeout_s``; it may be later.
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
                if (found := _satisfying(page, job, request, ended=ended)) is not None:
                    return found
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
        """Remove a checkpoint; its files are deleted soon.

        Raises:
            Conflict: it is the newest of an active job, or another checkpoint or job needs it.
        """
        path = job_path(job_id, "checkpoints", str(step))
        await self._transport.call("DELETE", path, key=key or new_key())

    async def verify_checkpoint(
        self, job_id: str, step: int, timeout_s: float = LONG_TIMEOUT_S
    ) -> types.VerificationView:
        """Have a node compare every byte with what was committed: ``{"ok": …, "files": […]}``."""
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
        """Fetch one plain, verified safetensors file. Returns its size in bytes.

        Args:
            everything: the optimizer's tensors too, under the prefix ``optimizer.``.
            values: the tensors of ``state.values`` and of the adapter's attributes too, under ``values/``.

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
        """Register the checkpoints that a store has, as those of jobs which have ended; may be repeated.

        Args:
            store: as in a spec's ``checkpointing.store``.
            job: only this one's.
            verify: read every byte first, and leave out what does not match.
            project: only this project's jobs; it also gets those of which the store names none.
            from_project: give the jobs of this project, and no others, to ``project``.
        """
        given = {"project": project, "from_project": from_project}  # older nodes know neither
        named = {name: value for name, value in given.items() if value is not None}
        body = msgspec.json.encode({"store": store, "job": job, "verify": verify, **named})
        return await self._call("POST", "/api/checkpoints/import", body=body, timeout_s=timeout_s)

    async def leftovers(self, *, project: str | None = None) -> types.LeftoverList:
        """The files that deleted jobs have left in stores; they count against their project's quota."""
        query = {"project": project}
        return await self._call("GET", "/api/checkpoints/leftovers", params=query)

    async def free_leftovers(
        self, *job_ids: str, all: bool = False, project: str | None = None
    ) -> types.FreedView:
        """Delete the files of these deleted jobs permanently, or of ``all``.

        Raises:
            NotFound: no files of such a job are known.
            Conflict: a job begins with one of its checkpoints.
        """
        body = msgspec.json.encode({"jobs": job_ids, "all": all, "project": project})
        return await self._call("POST", "/api/checkpoints/free", body=body)


class BlockingCheckpointCalls:
    """The same for ``Client``."""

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
    """The first checkpoint that satisfies a checkpoint request; for an ended job, its final one."""
    rows = [row for row in page["checkpoints"] if row["status"] == "COMMITTED"]
    if page["saved_request"] >= request:
        return next((row for row in rows if row["save_request"] >= request), rows[-1])
    result = job.get("result")
    final = result.get("checkpoint_step") if result else None
    return next((row for row in rows if ended and row["step"] == final), None)
