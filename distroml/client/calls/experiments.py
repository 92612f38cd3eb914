"""Client methods that search, compare, label, summarize and purge runs."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Literal
from urllib.parse import quote

import msgspec

from distroml.client.calls.base import Calls, blocking, job_path, new_key
from distroml.client.transport.session import Params
from distroml.errors import InvalidRequest
from distroml.spec.labels import plain_tags

if TYPE_CHECKING:
    from distroml.client import types

TagsLike = str | Sequence[str] | Mapping[str, str | int | float | None]
"""Tags as a ``name`` or ``name=value`` string, a sequence of such strings, or a mapping."""


class ExperimentCalls(Calls):
    """The ``AsyncClient`` methods for searching, comparing and labelling runs.

    In filters, ``name`` may contain the wildcards ``*`` and ``?``, and a tag without a value matches any value.
    """

    async def summary(self, job_id: str) -> types.JobSummary:
        """Return a job's step, step rate, estimated time left and loss."""
        return await self._call("GET", job_path(job_id, "summary"))

    async def summaries(
        self,
        *,
        status: str | None = None,
        name: str | None = None,
        project: str | None = None,
        group: str | None = None,
        tags: TagsLike = (),
        limit: int | None = None,
        cursor: str | None = None,
    ) -> types.JobSummaryList:
        """Return one page of job summaries, newest first: ``{"summaries": [...], "next_cursor": ...}``."""
        params = {
            **job_filter_params(status, name, project, group, tags),
            "limit": limit,
            "cursor": cursor,
        }
        return await self._call("GET", "/api/jobs/summaries", params=params)

    async def experiments(
        self,
        filter: str | None = None,
        *,
        sort: str | None = None,
        status: str | None = None,
        name: str | None = None,
        project: str | None = None,
        group: str | None = None,
        tags: TagsLike = (),
        limit: int | None = None,
        cursor: str | None = None,
        search: str | None = None,
        active: bool | None = None,
        submitted_by: str | None = None,
        job_ids: Sequence[str] | None = None,
        columns: str | Sequence[str] | None = None,
        offset: int | None = None,
    ) -> types.RunList:
        """Search runs and return one page of results: ``{"runs": [...], "total": ..., "next_cursor": ...}``.

        Args:
            filter: such as ``metrics.loss < 0.5 and params.lr = 0.1``.
            sort: such as ``metrics.accuracy desc``; default: the newest first.
            search: words that must all occur in name, ids, group, tags, notes or ``submitted_by``.
            columns: such as ``metrics.accuracy``; runs then have only these parameters and metrics, and their loss.
        """
        page = {"filter": filter, "sort": sort, "limit": limit, "cursor": cursor}
        params = {
            **job_filter_params(status, name, project, group, tags),
            **run_filter_params(search, active, submitted_by),
            **page,
            "job_ids": comma_list(job_ids),
            "columns": comma_list(columns),
            "offset": offset,
        }
        return await self._call("GET", "/api/experiments", params=params)

    async def experiment(self, run_id: str) -> types.RunDetail:
        """Return a run with its parameters, metrics and artifacts. ``run_id`` may also be the job's id."""
        return await self._call("GET", f"/api/experiments/{quote(run_id, safe='')}")

    async def compare(
        self,
        run_ids: Sequence[str],
        *,
        metrics: Sequence[str] | None = None,
        best_is: Mapping[str, Literal["min", "max"]] | None = None,
        max_metrics: int | None = None,
        max_points: int | None = None,
        from_step: int | None = None,
        to_step: int | None = None,
    ) -> types.Comparison:
        """Compare runs, given by their run ids or job ids.

        The result has the parameters that differ, and each metric's final value, best value and curve.

        Args:
            best_is: whether the lowest ("min") or the highest ("max") value is the best, by metric name.
        """
        names = [metrics] if isinstance(metrics, str) else metrics
        curves = {"max_points": max_points, "from_step": from_step, "to_step": to_step}
        body = _body(
            run_ids=run_ids, metrics=names, max_metrics=max_metrics, best_is=best_is, **curves
        )
        return await self._call("POST", "/api/experiments/compare", body=body)

    async def label(
        self,
        job_id: str,
        *,
        tags: TagsLike = (),
        notes: str | None = None,
        group: str | None = None,
        key: str | None = None,
    ) -> types.JobView:
        """Change a job's tags, notes or group, and return the job.

        Tags that are not mentioned are kept. A tag with the value ``None`` is removed.
        """
        body = _body(tags=plain_tags(tags), notes=notes, group=group)
        return await self._call("PATCH", job_path(job_id), body=body, key=key or new_key())

    async def purge(
        self,
        *,
        status: str | Sequence[str] | None = None,
        older_than_s: float | None = None,
        name: str | None = None,
        project: str | None = None,
        group: str | None = None,
        tags: TagsLike = (),
        all: bool = False,
        dry_run: bool = False,
        key: str | None = None,
    ) -> types.PurgeView:
        """Delete the finished jobs that match all given filters: ``{"removed": [ids], "count": ...}``.

        Args:
            all: delete all finished jobs; required if no filter is given.
            dry_run: only report what would be deleted.
        """
        # NaN and infinity would be serialized as null, which means any age.
        if older_than_s is not None and not math.isfinite(older_than_s):
            raise InvalidRequest(
                f"older_than_s must be a finite number, not {older_than_s}.", field="older_than_s"
            )
        body = _body(
            status=status,
            older_than_s=older_than_s,
            name=name,
            project=project,
            group=group,
            tags=_words(tags),
            all=all,
            dry_run=dry_run,
        )
        return await self._call("POST", "/api/jobs/purge", body=body, key=key or new_key())


class BlockingExperimentCalls:
    """Synchronous versions of the ``ExperimentCalls`` methods, for ``Client``."""

    summary = blocking(ExperimentCalls.summary)
    summaries = blocking(ExperimentCalls.summaries)
    experiments = blocking(ExperimentCalls.experiments)
    experiment = blocking(ExperimentCalls.experiment)
    compare = blocking(ExperimentCalls.compare)
    label = blocking(ExperimentCalls.label)
    purge = blocking(ExperimentCalls.purge)


def job_filter_params(
    status: str | None, name: str | None, project: str | None, group: str | None, tags: TagsLike
) -> Params:
    """Return the query parameters that filter jobs."""
    return {
        "status": status,
        "name": name,
        "project": project,
        "group": group,
        "tag": _words(tags) or None,
    }


def run_filter_params(search: str | None, active: bool | None, submitted_by: str | None) -> Params:
    """Return the additional query parameters that filter runs."""
    is_active = None if active is None else str(active).lower()
    return {"search": search, "active": is_active, "submitted_by": submitted_by}


def comma_list(items: str | Sequence[str] | None) -> str | None:
    """Join ``items`` with commas. A string or ``None`` is returned unchanged."""
    return items if items is None or isinstance(items, str) else ",".join(items)


def _words(tags: TagsLike) -> list[str]:
    if not isinstance(tags, Mapping):
        return [tags] if isinstance(tags, str) else list(tags)
    return [
        name if value is None else f"{name}={value}" for name, value in plain_tags(tags).items()
    ]


def _body(**fields: object) -> bytes:
    request = {name: value for name, value in fields.items() if value is not None}
    try:
        return msgspec.json.encode(request)
    except UnicodeEncodeError as error:
        raise InvalidRequest(
            f"{error.object!a} was typed in another encoding; type it as UTF-8."
        ) from None
