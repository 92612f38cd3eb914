"""The clients' methods for what a job has recorded: metrics, logs, files and incidents."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import quote

from distroml.client.calls.base import LONG_TIMEOUT_S, Calls, blocking, job_path

if TYPE_CHECKING:
    from distroml.client import types

FILES_PER_PAGE = 10_000


class RecordCalls(Calls):
    """A part of ``AsyncClient``."""

    async def metrics(
        self,
        job_id: str,
        *,
        name: str | None = None,
        from_step: int | None = None,
        to_step: int | None = None,
        max_points: int | None = None,
        rank: int | None = None,
        times: bool = False,
    ) -> types.MetricsView:
        """Series of a job's metrics, thinned to ``max_points``; with ``rank``, as that one has reported them."""
        params = {
            "name": name, "from_step": from_step, "to_step": to_step, "max_points": max_points,
            "rank": rank, "times": "true" if times else None,
        }  # fmt: skip
        return await self._call("GET", job_path(job_id, "metrics"), params=params)

    async def logs(
        self, job_id: str, *, rank: int | None = None, tail: int | None = None
    ) -> types.LogsView:
        """The last ``tail`` lines that the workers (or one rank) wrote."""
        params = {"rank": rank, "tail": tail}
        return await self._call("GET", job_path(job_id, "logs"), params=params)

    async def files(
        self,
        job_id: str,
        path: str | None = None,
        *,
        search: str | None = None,
        folders: bool = False,
    ) -> types.JobFileList:
        """What a script has written, or the part of it at or below ``path``: ``{"files": [...], ...}``, all pages in one.

        Args:
            search: only paths with this text, in any case.
            folders: one level only; each directory is one entry.
        """
        files: list[types.JobFile] = []
        params: dict[str, str | int | None] = {"path": path, "limit": FILES_PER_PAGE}
        params |= {"search": search, "folders": "true" if folders else None}
        while True:
            page: types.JobFileList = await self._call(
                "GET", job_path(job_id, "files"), params=params
            )
            files += page["files"]
            if page["next_cursor"] is None:
                return {**page, "files": files}
            params["cursor"] = page["next_cursor"]

    async def download_file(
        self, job_id: str, path: str, target: str | Path, *, timeout_s: float = LONG_TIMEOUT_S
    ) -> int:
        """Fetch one file that a script has written, atomically. Returns its size
        in bytes."""
        source = job_path(job_id, "files", quote(path))
        return await self._transport.download(source, Path(target), timeout_s=timeout_s)

    async def download_code(
        self, job_id: str, target: str | Path, *, timeout_s: float = LONG_TIMEOUT_S
    ) -> int:
        """Fetch the code that was uploaded with a job as a tar archive, atomically. Returns its size in bytes."""
        source = job_path(job_id, "code")
        return await self._transport.download(source, Path(target), timeout_s=timeout_s)

    async def replay_inputs(self, job_id: str) -> types.ReplayInputs:
        """What a job's bits depend on beside its specification, its code and its checkpoints."""
        return await self._call("GET", job_path(job_id, "replay"))

    async def incidents(self, job_id: str) -> types.IncidentList:
        """What failed, why, and how long each recovery took."""
        return await self._call("GET", job_path(job_id, "incidents"))

    async def timeline(self, job_id: str) -> types.TimelineView:
        """What the job did when, the nodes of its ranks in each generation, and its goodput."""
        return await self._call("GET", job_path(job_id, "timeline"))


class BlockingRecordCalls:
    """The same for ``Client``."""

    metrics = blocking(RecordCalls.metrics)
    logs = blocking(RecordCalls.logs)
    files = blocking(RecordCalls.files)
    download_file = blocking(RecordCalls.download_file)
    download_code = blocking(RecordCalls.download_code)
    replay_inputs = blocking(RecordCalls.replay_inputs)
    incidents = blocking(RecordCalls.incidents)
    timeline = blocking(RecordCalls.timeline)
