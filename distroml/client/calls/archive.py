"""Client methods for runs archived in the database."""

from __future__ import annotations

from typing import TYPE_CHECKING
from urllib.parse import quote

from distroml.client.calls.base import Calls, blocking, new_key
from distroml.errors import InvalidRequest

if TYPE_CHECKING:
    from distroml.client import types

_RUNS = "/api/archive/runs"


class ArchiveCalls(Calls):
    """The ``AsyncClient`` methods for archived runs. A ``run_id`` may also be the id of the run's job."""

    async def archived_runs(
        self,
        *,
        project: str | None = None,
        name: str | None = None,
        forgotten: bool | None = None,
        limit: int | None = None,
        cursor: int | None = None,
    ) -> types.ArchivedRunList:
        """Return one page of archived runs, newest first, including runs whose jobs were deleted.

        Args:
            forgotten: if true, list only runs whose jobs were deleted from the cluster; if false, only the others.
        """
        params = {"project": project, "name": name, "limit": limit, "cursor": cursor}
        params["forgotten"] = None if forgotten is None else str(forgotten).lower()
        return await self._call("GET", _RUNS, params=params)

    async def archived_run(self, run_id: str) -> types.ArchivedRunView:
        """Return the last known state of an archived run.

        The result has the fields that ``job`` returns, plus ``forgotten_at``, the time at which the job was deleted.
        """
        return await self._call("GET", _path(run_id))

    async def archived_metrics(
        self,
        run_id: str,
        *,
        name: str | None = None,
        from_step: int | None = None,
        to_step: int | None = None,
        max_points: int | None = None,
    ) -> types.MetricsView:
        """Return the metric series of an archived run, downsampled to ``max_points``."""
        steps = {"from_step": from_step, "to_step": to_step, "max_points": max_points}
        path = f"{_path(run_id)}/metrics"
        return await self._call("GET", path, params={"name": name, **steps})

    async def archived_incidents(self, run_id: str) -> types.IncidentList:
        """List the failures and recoveries of an archived run."""
        return await self._call("GET", f"{_path(run_id)}/incidents")

    async def archived_checkpoints(self, run_id: str) -> types.CheckpointList:
        """List the last known checkpoints of an archived run. Their files may no longer exist."""
        return await self._call("GET", f"{_path(run_id)}/checkpoints")

    async def erase_run(self, run_id: str) -> None:
        """Delete a run from the database permanently.

        Raises:
            Conflict: the cluster still has its job.
        """
        await self._transport.call("DELETE", _path(run_id), key=new_key())


class BlockingArchiveCalls:
    """Synchronous versions of the ``ArchiveCalls`` methods, for ``Client``."""

    archived_runs = blocking(ArchiveCalls.archived_runs)
    archived_run = blocking(ArchiveCalls.archived_run)
    archived_metrics = blocking(ArchiveCalls.archived_metrics)
    archived_incidents = blocking(ArchiveCalls.archived_incidents)
    archived_checkpoints = blocking(ArchiveCalls.archived_checkpoints)
    erase_run = blocking(ArchiveCalls.erase_run)


def _path(run_id: str) -> str:
    if not run_id.strip("."):
        raise InvalidRequest("Give the id of a run or its job; see 'distroml archive ls'.")
    return f"{_RUNS}/{quote(run_id, safe='')}"
