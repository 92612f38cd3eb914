"""Groups of runs, the names to search them by, and saved views."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec

from distroml.client.calls.base import Calls, blocking, new_key
from distroml.client.calls.experiments import TagsLike, choosing, comma_list, narrowing

if TYPE_CHECKING:
    from distroml.client import types


class RunTableCalls(Calls):
    """A part of ``AsyncClient``. Runs are chosen as in ``experiments``."""

    async def experiment_groups(
        self,
        by: str,
        filter: str | None = None,
        *,
        columns: str | Sequence[str] = (),
        sort: str | None = None,
        status: str | None = None,
        name: str | None = None,
        project: str | None = None,
        group: str | None = None,
        tags: TagsLike = (),
        search: str | None = None,
        active: bool | None = None,
        submitted_by: str | None = None,
        limit: int | None = None,
        offset: int | None = None,
    ) -> types.RunGroupList:
        """One page of groups of runs, each with the mean, range and standard deviation of ``columns``.

        Args:
            by: such as ``params.lr``, ``tags.data`` or ``group``.
            sort: ``by`` itself, or a field whose mean decides; default: the group with the newest run first.
        """
        params = {
            **choosing(status, name, project, group, tags),
            **narrowing(search, active, submitted_by),
            "by": by,
            "filter": filter,
            "columns": comma_list(columns),
            "sort": sort,
            "limit": limit,
            "offset": offset,
        }
        return await self._call("GET", "/api/experiments/groups", params=params)

    async def experiment_names(self, project: str | None = None) -> types.FieldNames:
        """The metrics, parameters and tags that runs have."""
        return await self._call("GET", "/api/experiments/names", params={"project": project})

    async def views(self, project: str | None = None) -> types.SavedViewList:
        """The saved views of the dashboard's table of runs."""
        return await self._call("GET", "/api/views", params={"project": project})

    async def save_view(
        self, name: str, query: str, *, project: str | None = None, key: str | None = None
    ) -> types.SavedRunsView:
        """Save or replace a view. ``query`` is that of the dashboard's address, such as ``status=failed&sort=-loss``."""
        body = msgspec.json.encode({"name": name, "query": query, "project": project})
        return await self._call("POST", "/api/views", body=body, key=key or new_key())

    async def remove_view(
        self, name: str, *, project: str | None = None, key: str | None = None
    ) -> None:
        """Remove a saved view."""
        params = {"name": name, "project": project}
        await self._call("DELETE", "/api/views", params=params, key=key or new_key())


class BlockingRunTableCalls:
    """The same for ``Client``."""

    experiment_groups = blocking(RunTableCalls.experiment_groups)
    experiment_names = blocking(RunTableCalls.experiment_names)
    views = blocking(RunTableCalls.views)
    save_view = blocking(RunTableCalls.save_view)
    remove_view = blocking(RunTableCalls.remove_view)
