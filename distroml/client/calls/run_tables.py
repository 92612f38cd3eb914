"""Client methods for tables of runs: grouping, field names and saved views."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec

from distroml.client.calls.base import Calls, blocking, new_key
from distroml.client.calls.experiments import (
    TagsLike,
    comma_list,
    job_filter_params,
    run_filter_params,
)

if TYPE_CHECKING:
    from distroml.client import types


class RunTableCalls(Calls):
    """The ``AsyncClient`` methods for grouping runs and for saved views."""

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
        """Group runs by a field and return one page of groups.

        Each group has the mean, range and standard deviation of ``columns``. Runs are filtered as in ``experiments``.

        Args:
            by: the field to group by, such as ``params.lr``, ``tags.data`` or ``group``.
            sort: ``by`` itself, or a field to sort by its mean; default: the group with the newest run first.
        """
        params = {
            **job_filter_params(status, name, project, group, tags),
            **run_filter_params(search, active, submitted_by),
            "by": by,
            "filter": filter,
            "columns": comma_list(columns),
            "sort": sort,
            "limit": limit,
            "offset": offset,
        }
        return await self._call("GET", "/api/experiments/groups", params=params)

    async def experiment_names(self, project: str | None = None) -> types.FieldNames:
        """List the names of the metrics, parameters and tags that occur in runs."""
        return await self._call("GET", "/api/experiments/names", params={"project": project})

    async def views(self, project: str | None = None) -> types.SavedViewList:
        """List the saved views of the dashboard's table of runs."""
        return await self._call("GET", "/api/views", params={"project": project})

    async def save_view(
        self, name: str, query: str, *, project: str | None = None, key: str | None = None
    ) -> types.SavedRunsView:
        """Create or replace a saved view of the dashboard's table of runs.

        ``query`` is the query string of the dashboard's URL, such as ``status=failed&sort=-loss``.
        """
        body = msgspec.json.encode({"name": name, "query": query, "project": project})
        return await self._call("POST", "/api/views", body=body, key=key or new_key())

    async def remove_view(
        self, name: str, *, project: str | None = None, key: str | None = None
    ) -> None:
        """Remove a saved view."""
        params = {"name": name, "project": project}
        await self._call("DELETE", "/api/views", params=params, key=key or new_key())


class BlockingRunTableCalls:
    """Synchronous versions of the ``RunTableCalls`` methods, for ``Client``."""

    experiment_groups = blocking(RunTableCalls.experiment_groups)
    experiment_names = blocking(RunTableCalls.experiment_names)
    views = blocking(RunTableCalls.views)
    save_view = blocking(RunTableCalls.save_view)
    remove_view = blocking(RunTableCalls.remove_view)
