"""Filtering and pagination of job lists."""

from __future__ import annotations

import asyncio
import base64
import time
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from itertools import islice
from operator import attrgetter
from typing import Annotated, TypeVar

from msgspec import Meta

from distroml.errors import InvalidRequest
from distroml.http.handling.table import Call, newest_of_all
from distroml.http.server.limits import Brief, Read
from distroml.http.views.jobs import JobView, facts_of, job_view
from distroml.model import STOPPED, Job, JobStatus
from distroml.model.jobs.selection import Selection
from distroml.runtime.history.newest import Newest
from distroml.spec.labels import MAX_TAGS, Group, split_tag

TURN_S = 0.005
"""How long an iteration over jobs may run before it yields to the event loop."""
JOBS_PER_QUERY = 512
"""The number of jobs whose latest metrics are fetched in one query."""
_NOT_READ = Newest()
STATUSES = (*(status.value for status in JobStatus), STOPPED)

NamePattern = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=63,
        description="name pattern: * matches any string, ? one character",
    ),
]
ProjectName = Annotated[str, Meta(min_length=1, max_length=63)]
TagFilter = Annotated[str, Meta(min_length=1, max_length=192)]
TagFilters = Annotated[
    tuple[TagFilter, ...],
    Meta(
        max_length=MAX_TAGS, description="tags that a job must all have, each as name or name=value"
    ),
]
_EVERY_JOB = Selection()
_T = TypeVar("_T")


class JobsQuery(Read, frozen=True, kw_only=True):
    """Query parameters that filter jobs."""

    status: Annotated[
        tuple[str, ...],
        Meta(
            description="comma-separated statuses; STOPPED selects jobs that are CANCELLED because of a stop request"
        ),
    ] = ()
    name: NamePattern | None = None
    project: ProjectName | None = None
    group: Group | None = None
    tag: TagFilters = ()


class ListQuery(JobsQuery, frozen=True, kw_only=True):
    """Query parameters that filter and paginate a list of jobs."""

    evicted: Annotated[
        bool,
        Meta(
            description="list only jobs that were evicted at the cluster's job limit; an exact name also finds evicted jobs if no other job has it"
        ),
    ] = False
    brief: Brief = False
    limit: Annotated[int, Meta(ge=1, le=10_000, description="jobs per page")] = 100
    cursor: Annotated[str, Meta(max_length=128, description="next_cursor of the previous page")] | (
        None
    ) = None


def selected(call: Call, query: JobsQuery, *, evicted: bool = False) -> list[Job]:
    """Return the jobs that match the query and are visible to the caller, newest first."""
    selection = Selection(
        statuses=statuses(query.status),
        name=query.name,
        projects=(query.project,) if query.project else None,
        group=query.group,
        tags=tuple(map(split_tag, query.tag)),
    )
    state = call.services.state()
    jobs = state.evicted_jobs() if evicted else state.jobs.values()
    matches = jobs if selection == _EVERY_JOB else filter(selection.matches, jobs)
    return sorted(matches, key=attrgetter("submit_index"), reverse=True)


def page_of(call: Call, query: ListQuery) -> tuple[list[Job], str | None]:
    """Return one page of matching jobs, and the cursor of the next page if there is one."""
    matches = selected(call, query, evicted=query.evicted)
    if not matches and query.name:
        matches = [job for job in selected(call, query, evicted=True) if job.name == query.name]
    if query.cursor is not None:
        before = _submit_index(query.cursor)
        matches = [job for job in matches if job.submit_index < before]
    page = matches[: query.limit]
    return page, encode_cursor(b"j%d" % page[-1].submit_index) if len(matches) > len(page) else None


async def iter_cooperatively(jobs: Iterable[_T]) -> AsyncIterator[_T]:
    """Iterate over jobs or other items, yielding to the event loop every ``TURN_S``."""
    until_s = time.monotonic() + TURN_S
    for job in jobs:
        yield job
        if time.monotonic() > until_s:
            await asyncio.sleep(0)
            until_s = time.monotonic() + TURN_S


async def with_newest(
    call: Call,
    jobs: Iterable[Job],
    reads: Callable[[Job], bool] = lambda job: True,
    *,
    one_of_many: bool = False,
) -> AsyncIterator[tuple[Job, Newest]]:
    """Yield each job with its latest metrics, which are fetched in batches.

    Args:
        reads: returns whether a job's metrics are needed. The other jobs get empty metrics.
        one_of_many: skip the disk read for old jobs whose metrics are not cached.
    """
    remaining = iter(jobs)
    while batch := list(islice(remaining, JOBS_PER_QUERY)):
        to_read = list(filter(reads, batch))
        results = await newest_of_all(call, to_read, one_of_many=one_of_many)
        by_id = {job.job_id: newest for job, newest in zip(to_read, results, strict=True)}
        async for job in iter_cooperatively(batch):
            yield job, by_id.get(job.job_id, _NOT_READ)
        await asyncio.sleep(0)


async def with_views(call: Call, jobs: Iterable[Job]) -> AsyncIterator[tuple[Job, JobView]]:
    """Yield each job with its API view, without blocking the event loop for long."""
    services = call.services
    facts, level = facts_of(services.observed()), services.state().level
    async for job, newest in with_newest(call, jobs):
        yield job, job_view(job, facts, newest, call.now, services.waiting, level)


def statuses(given: Sequence[str], known: Sequence[str] = STATUSES) -> tuple[str, ...]:
    """Parse comma-separated lists of statuses. Raises InvalidRequest for a status that is not in ``known``."""
    names = {name.strip().upper() for part in given for name in part.split(",")}
    if not names.issubset(known):
        raise InvalidRequest(
            f"status must be a comma list of: {', '.join(known)}; {','.join(given)[:100]!r} was given.",
            field="status",
        )
    return tuple(sorted(names))


def encode_cursor(place: bytes) -> str:
    """Encode a position in a list as a URL-safe cursor."""
    return base64.urlsafe_b64encode(place).rstrip(b"=").decode()


def decode_cursor(text: str) -> bytes:
    """Decode a cursor from ``encode_cursor``, or return empty bytes if it is malformed."""
    try:
        return base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
    except ValueError:
        return b""


def _submit_index(cursor: str) -> int:
    position = decode_cursor(cursor)
    if position[:1] != b"j" or not position[1:].isdigit() or len(position) > 20:
        raise InvalidRequest(
            "The cursor is not a next_cursor that this API returned.", field="cursor"
        )
    return int(position[1:])
