"""Routes that search and group runs, and list the fields to search by."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Annotated

from aiohttp import web
from msgspec import Meta
from msgspec.structs import replace

from distroml.consensus.state import MAX_JOBS
from distroml.http.experiments.fields import STEP, Field, Kind, Run, metrics_read_by, needs_history
from distroml.http.experiments.filters import has_words, parse_filter
from distroml.http.experiments.groups import Groups, RunGroupList, aggregate, parse_group_field
from distroml.http.experiments.names import FieldNames, NameCounts
from distroml.http.experiments.ordering import Page, parse_sort
from distroml.http.experiments.params import params_of_job
from distroml.http.experiments.scanner import parse_columns
from distroml.http.experiments.views import RunList, run_view, with_only
from distroml.http.handling.job_pages import (
    JobsQuery,
    iter_cooperatively,
    selected,
    with_newest,
    with_views,
)
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, json_response
from distroml.http.views import positions
from distroml.http.views.jobs import facts_of, step_of, with_result
from distroml.model import Job


class RunsQuery(JobsQuery, frozen=True, kw_only=True):
    """Query parameters that filter and sort runs."""

    filter: Annotated[
        str,
        Meta(
            max_length=2000,
            description="filter expression, such as: metrics.loss < 0.5 and params.lr in (0.1, 0.01) and tags.data = 'v2'",
        ),
    ] = ""
    search: Annotated[
        str,
        Meta(
            max_length=200,
            description="words that must all occur in name, ids, group, tags, notes or submitted_by, ignoring case",
        ),
    ] = ""
    active: (
        Annotated[bool, Meta(description="true: only active runs; false: only finished runs")]
        | None
    ) = None
    submitted_by: Annotated[str, Meta(max_length=512)] | None = None
    job_ids: (
        Annotated[
            str,
            Meta(max_length=16_384, description="comma-separated job ids; unknown ids are ignored"),
        ]
        | None
    ) = None
    sort: Annotated[
        str,
        Meta(
            max_length=1000,
            description="sort order, such as: metrics.accuracy desc, params.lr; default: newest first",
        ),
    ] = ""
    offset: Annotated[int, Meta(ge=0, le=MAX_JOBS, description="number of results to skip")] = 0


class SearchQuery(RunsQuery, frozen=True, kw_only=True):
    """Query parameters of a run search, including its columns and pagination."""

    columns: (
        Annotated[
            str,
            Meta(
                max_length=8192,
                description="return only these parameters and metrics, plus the loss; for example: metrics.accuracy, params.lr",
            ),
        ]
        | None
    ) = None
    limit: Annotated[int, Meta(ge=1, le=1000, description="runs per page")] = 100
    cursor: (
        Annotated[str, Meta(max_length=4096, description="next_cursor of the previous page")] | None
    ) = None


class GroupsQuery(RunsQuery, frozen=True, kw_only=True):
    """Query parameters that group runs and select the fields to aggregate."""

    by: Annotated[
        str,
        Meta(
            max_length=300, description="field to group by, such as params.lr, tags.data or group"
        ),
    ] = "group"
    columns: Annotated[
        str,
        Meta(max_length=8192, description="fields to aggregate, such as: metrics.loss, duration_s"),
    ] = ""
    limit: Annotated[int, Meta(ge=1, le=1000, description="groups per page")] = 100


async def search(call: Call, query: SearchQuery) -> web.StreamResponse:
    """Search runs, filtering and sorting by any metric, parameter, tag or attribute."""
    orders = parse_sort(query.sort)
    columns = None if query.columns is None else parse_columns(query.columns)
    page = Page(orders, query.limit, query.cursor, query.offset)
    candidates, unread = _chosen(call, query), 0
    if not (orders or query.filter or query.search or query.cursor):  # the dashboard's usual query
        enough = query.offset + query.limit + 1
        candidates, unread = candidates[:enough], len(candidates[enough:])
    async for run in _matching(call, query, candidates, [order.field for order in orders]):
        page.add(run)
    jobs, cursor = page.finish()
    runs = [run_view(job, view) async for job, view in with_views(call, jobs)]
    if columns is not None:
        runs = [with_only(run, columns) async for run in iter_cooperatively(runs)]
    return json_response(RunList(runs, page.total + unread, cursor))


async def list_groups(call: Call, query: GroupsQuery) -> web.StreamResponse:
    """Group the runs that match a filter by one field, and return statistics of ``columns`` for each group.

    Sorting by the grouping field orders the groups by its value; sorting by another field orders them by its mean.
    """
    by, orders = parse_group_field(query.by), parse_sort(query.sort)
    columns, groups = parse_columns(query.columns), Groups(by)
    fields = [by, *columns, *(order.field for order in orders)]
    async for run in _matching(call, query, _chosen(call, query), fields):
        groups.add(run)
    sort_keys = {
        value: groups.place(value, orders) async for value in iter_cooperatively(groups.members)
    }
    page = []
    for value in sorted(sort_keys, key=sort_keys.__getitem__)[query.offset :][: query.limit]:
        runs = groups.members[value]
        aggregates = [aggregate(runs, field) async for field in iter_cooperatively(columns)]
        page.append(replace(groups.without_aggregates(value), aggregates=aggregates))
        await asyncio.sleep(0)
    count = sum(map(len, groups.members.values()))
    return json_response(RunGroupList(groups=page, total=len(sort_keys), runs=count))


async def list_names(call: Call, query: JobsQuery) -> web.StreamResponse:
    """List the names of the metrics, parameters and tags that runs have.

    For runs that finished long ago, only the metrics in their results are included.
    """
    metrics, params, tags = map(NameCounts, (Kind.METRIC, Kind.PARAM, Kind.TAG))
    jobs = selected(call, query)
    async for job, newest in with_newest(call, jobs, one_of_many=True):
        metrics.count(with_result(job, newest.values).keys())
        params.add(params_of_job(job))
        tags.add(job.labels.tags)
    return json_response(
        FieldNames(
            metrics=metrics.listed(),
            params=params.listed(),
            tags=tags.listed(),
            runs=len(jobs),
            complete=metrics.complete and params.complete and tags.complete,
        )
    )


async def _matching(
    call: Call, query: RunsQuery, jobs: list[Job], fields: Sequence[Field]
) -> AsyncIterator[Run]:
    """Yield the runs that match the query's filter and search words, loading the data that ``fields`` need."""
    conditions, words = parse_filter(query.filter), query.search.casefold().split()
    fields = [*fields, *(condition.field for condition in conditions)]
    metrics, reads_step = metrics_read_by(fields), STEP in fields
    facts = facts_of(call.services.observed()) if reads_step else {}
    level = call.services.state().level
    if words:
        jobs = [job async for job in iter_cooperatively(jobs) if has_words(job, words)]

    def reads(job: Job) -> bool:
        return bool(metrics and needs_history(job, metrics)) or (reads_step and job.result is None)

    async for job, newest in with_newest(call, jobs, reads):
        step = None
        if reads_step:
            step = positions.at_end(job, newest, level)[0] if job.terminal else step_of(job, facts)
        run = Run(job, with_result(job, newest.values) if metrics else {}, step)
        if not conditions or all(condition.holds(run) for condition in conditions):
            yield run


def _chosen(call: Call, query: RunsQuery) -> list[Job]:
    jobs = selected(call, query)
    if query.job_ids is not None:
        ids = set(query.job_ids.split(","))
        jobs = [job for job in jobs if job.job_id in ids]
    if query.active is not None:
        jobs = [job for job in jobs if job.terminal != query.active]
    if query.submitted_by is not None:
        jobs = [job for job in jobs if job.submitted_by == query.submitted_by]
    return jobs


ROUTES = (
    Route(
        method="GET",
        path="/api/experiments",
        name="searchRuns",
        summary="Search and sort runs by any metric, parameter or tag",
        tag="experiments",
        access=Access.READ,
        handler=search,
        query=SearchQuery,
        responses=(ResponseSpec(200, "A page of runs", RunList),),
    ),
    Route(
        method="GET",
        path="/api/experiments/groups",
        name="groupRuns",
        summary="Group runs, with the mean and range of their metrics",
        tag="experiments",
        access=Access.READ,
        handler=list_groups,
        query=GroupsQuery,
        responses=(ResponseSpec(200, "A page of groups", RunGroupList),),
    ),
    Route(
        method="GET",
        path="/api/experiments/names",
        name="listRunNames",
        summary="List the metric, parameter and tag names of runs",
        tag="experiments",
        access=Access.READ,
        handler=list_names,
        query=JobsQuery,
        responses=(ResponseSpec(200, "The names", FieldNames),),
    ),
)
