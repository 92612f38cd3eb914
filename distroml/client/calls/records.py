"""Client methods for what a job has recorded: metrics, logs, files and incidents."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import quote

from distroml.client.calls.base import LONG_TIMEOUT_S, Calls, blocking, job_path

if TYPE_CHECKING:
    from distroml.client import types

FILES_PER_PAGE = 10_000


class RecordCalls(Calls):
    """The ``AsyncClient`` methods for a job's metrics, logs, files and incidents."""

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
        """Return a job's metric series, downsampled to ``max_points``.

        With ``rank``, return the values that this rank reported. With ``times``, include the time of each point.
        """
        params = {
            "name": name, "from_step": from_step, "to_step": to_step, "max_points": max_points,
            "rank": rank, "times": "true" if times else None,
        }  # fmt: skip
        return await self._call("GET", job_path(job_id, "metrics"), params=params)

    async def logs(
        self, job_id: str, *, rank: int | None = None, tail: int | None = None
    ) -> types.LogsView:
        """Return the last ``tail`` lines of output from a job's workers, or from one rank."""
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
        """List all files that a script job has written: ``{"files": [...], ...}``.

        Args:
            path: list only this file or directory.
            search: list only paths that contain this string, ignoring case.
            folders: list one level only, with each directory as a single entry.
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
        """Atomically download a file that a script job has written, and return its size in bytes."""
        source = job_path(job_id, "files", quote(path))
        return await self._transport.download(source, Path(target), timeout_s=timeout_s)

    async def download_code(
        self, job_id: str, target: str | Path, *, timeout_s: float = LONG_TIMEOUT_S
    ) -> int:
        """Atomically download a job's uploaded code as a tar archive, and return its size in bytes."""
        source = job_path(job_id, "code")
        return await self._transport.download(source, Path(target), timeout_s=timeout_s)

    async def replay_inputs(self, job_id: str) -> types.ReplayInputs:
        """Return the inputs that an exact replay of a job needs besides its specification, code and checkpoints."""
        return await self._call("GET", job_path(job_id, "replay"))

    async def incidents(self, job_id: str) -> types.IncidentList:
        """List a job's failures, with their causes and the duration of each recovery."""
        return await self._call("GET", job_path(job_id, "incidents"))

    async def timeline(self, job_id: str) -> types.TimelineView:
        """Return a job's timeline: its periods of activity, the nodes of each generation, and its goodput."""
        return await self._call("GET", job_path(job_id, "timeline"))


class BlockingRecordCalls:
    """Synchronous versions of the ``RecordCalls`` methods, for ``Client``."""

    metrics = blocking(RecordCalls.metrics)
    logs = blocking(RecordCalls.logs)
    files = blocking(RecordCalls.files)
    download_file = blocking(RecordCalls.download_file)
    download_code = blocking(RecordCalls.download_code)
    replay_inputs = blocking(RecordCalls.replay_inputs)
    incidents = blocking(RecordCalls.incidents)
    timeline = blocking(RecordCalls.timeline)
