"""Resolution of a job id, run id, id prefix or name to exactly one job."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from enum import Enum, auto
from typing import TYPE_CHECKING

from distroml.client.asynchronous import AsyncClient
from distroml.errors import InvalidRequest, NotFound
from distroml.model import TERMINAL
from distroml.model.jobs.lineage import Link, not_continued

if TYPE_CHECKING:
    from distroml.client import types

PAGE = 1000
MAX_NAME = 63
"""Maximum length of a job name. The API rejects a search for a longer one."""
MAX_SHOWN = 5
MIN_PREFIX_FOR_CHANGE = 8
"""Minimum length of an id prefix for commands that change a job. A shorter one could be a deleted job's name."""

_OVER = frozenset(status.value for status in TERMINAL)


class Use(Enum):
    """The purpose of a job lookup, which determines how strictly a reference must match."""

    SHOW = auto()
    """The job is only read."""
    STEER = auto()
    """The job is controlled, for example stopped or checkpointed."""
    DELETE = auto()
    """The job or some of its data is deleted."""
    CONTINUE = auto()
    """A new job starts from the job's files."""


Tell = Callable[[str], None]


def choose(
    reference: str, jobs: Iterable[types.JobView], use: Use, project: str | None, tell: Tell
) -> types.JobView:
    """Return the job that ``reference`` identifies, trying full ids, then names, then id prefixes.

    Args:
        jobs: the candidates, newest first, as the API lists them.
        project: match names only within this project, since other teams may use the same names.
        tell: a callback that receives a message if one of several jobs with the same name was chosen.

    Raises:
        InvalidRequest: several jobs match, or the prefix is too short for a change.
        NotFound: no job matches.
    """
    known = list(jobs)
    for job in known:
        if reference in (job["job_id"], job.get("run_id")):
            return job
    if named := [job for job in known if job.get("name") == reference]:
        return _of_name(reference, _in_project(reference, named, project), use, tell)
    by_prefix = [job for job in known if job["job_id"].startswith(reference)]
    if not by_prefix:
        raise NotFound(f"No job has the id, id prefix or name {reference!r}; see 'distroml jobs'.")
    if len(by_prefix) > 1:
        raise _ambiguous(reference, by_prefix)
    if use in (Use.STEER, Use.DELETE):
        _check_prefix(reference, by_prefix[0], known)
    return by_prefix[0]


def _in_project(
    name: str, named: Sequence[types.JobView], project: str | None
) -> list[types.JobView]:
    if own := [job for job in named if project in (None, job.get("project", project))]:
        return own
    raise NotFound(
        f"No job of project '{project}' has the name {name!r}; other projects have {_listed(named)}. "
        "Give the id, or set DISTROML_PROJECT to that project."
    )


def _of_name(name: str, named: Sequence[types.JobView], use: Use, tell: Tell) -> types.JobView:
    """Choose among jobs with the same name: the active one, or else the one that continues the others.

    For a deletion, several matches are always an error.
    """
    if len(named) == 1:
        return named[0]
    active = [job for job in named if job.get("status") not in _OVER]
    ids = not_continued(map(_link, named))
    last = [job for job in named if job["job_id"] in ids]
    if use is not Use.DELETE and not active and len(last) == 1:
        tell(f"{len(named)} jobs have the name {name}; {last[0]['job_id']} continues the others.")
        return last[0]
    if use is Use.DELETE or len(active) != 1:
        raise _ambiguous(name, active if use is Use.STEER and active else named)
    tell(
        f"{len(named)} jobs have the name {name}; {active[0]['job_id']} is the one that is active."
    )
    return active[0]


def _link(job: types.JobView) -> Link:
    """Return a job's lineage link. If an older node does not report ``has_files``, it is assumed true."""
    spec, has_files = job.get("spec", {}), job.get("has_files", True)
    return Link(job["job_id"], spec.get("continues"), bool(spec.get("script")), has_files)


def _check_prefix(reference: str, match: types.JobView, known: Iterable[types.JobView]) -> None:
    """Refuse to change a job by an id prefix if a name may have been meant."""
    whole = f"To change job {match['job_id']} ({match.get('name')}), give its full id."
    others = [job for job in known if job is not match and reference in str(job.get("name"))]
    if others:
        raise InvalidRequest(
            f"{reference!r} begins an id, and is part of another job's name: {_listed(others)}. {whole}"
        )
    if len(reference) < MIN_PREFIX_FOR_CHANGE:
        raise InvalidRequest(
            f"No job has the id or name {reference!r}; one id has that prefix. {whole}"
        )


def _ambiguous(reference: str, matches: Sequence[types.JobView]) -> InvalidRequest:
    return InvalidRequest(
        f"{reference!r} is ambiguous; it matches {len(matches)} jobs: {_listed(matches)}. Give the id."
    )


def _listed(jobs: Sequence[types.JobView]) -> str:
    shown = ", ".join(
        f"{job['job_id']} ({job.get('name')}, {job.get('status')})" for job in jobs[:MAX_SHOWN]
    )
    more = len(jobs) - MAX_SHOWN
    return f"{shown} and {more} more" if more > 0 else shown


async def find_job(
    client: AsyncClient, reference: str, use: Use, project: str | None, tell: Tell
) -> types.JobView:
    """Resolve a job's id, id prefix or name, and return the job's current state.

    Jobs that were evicted at the cluster's job limit are searched last. See ``choose`` for the other arguments.
    """
    if not reference:
        raise InvalidRequest("The job id is empty; see 'distroml jobs'.")
    try:
        return await client.job(reference)
    except (NotFound, InvalidRequest):
        pass
    named = await _jobs(client, reference) if len(reference) <= MAX_NAME else []
    listed = named or await _jobs(client)
    try:
        match = choose(reference, listed, use, project, tell)
    except NotFound:
        if not (evicted := await _evicted(client, reference)):
            raise
        match = choose(reference, evicted, use, project, tell)
    return await client.job(match["job_id"])


async def _evicted(client: AsyncClient, reference: str) -> list[types.JobView]:
    """List the evicted jobs that ``reference`` may mean. All of them are fetched only if it looks like an id."""
    name = None if reference.startswith(("job-", "run-")) else reference
    try:
        return await _jobs(client, name, evicted=True)
    except InvalidRequest:  # not a valid name, or the node is too old for this query
        return []


async def find_removed(client: AsyncClient, reference: str, project: str | None) -> str | None:
    """Return the id of the deleted job with this id or name, or ``None`` if no such job left files.

    Raises:
        InvalidRequest: several such jobs have this name.
    """
    try:
        listed = (await client.leftovers())["leftovers"]
    except NotFound:  # the node is of an earlier version
        return None
    with_files = [leftover for leftover in listed if leftover["size_bytes"]]
    if any(leftover["job_id"] == reference for leftover in with_files):
        return reference
    named = [
        leftover
        for leftover in with_files
        if leftover["name"] == reference and project in (None, leftover["project"])
    ]
    if len(named) > 1:
        raise InvalidRequest(
            f"{len(named)} removed jobs have the name {reference!r}. Give the id; 'distroml checkpoint leftovers' lists them."
        )
    return named[0]["job_id"] if named else None


async def _jobs(
    client: AsyncClient, name: str | None = None, *, evicted: bool = False
) -> list[types.JobView]:
    """Fetch all pages of the job list, optionally filtered by name."""
    page = await client.jobs(name=name, limit=PAGE, evicted=evicted)
    jobs: list[types.JobView] = page["jobs"]
    while (cursor := page.get("next_cursor")) is not None:
        page = await client.jobs(name=name, limit=PAGE, cursor=cursor, evicted=evicted)
        jobs += page["jobs"]
    return jobs
