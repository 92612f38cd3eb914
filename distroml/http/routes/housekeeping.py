"""Routes that change a job's tags, notes and group, and that purge finished jobs."""

from __future__ import annotations

from typing import Annotated

import msgspec
from aiohttp import web
from msgspec import Meta, Struct
from msgspec.structs import replace

from distroml.consensus.handlers.change import needed_jobs
from distroml.consensus.state import MAX_JOBS
from distroml.errors import (
    InvalidRequest,
    NotBuilt,
    NotFound,
    OutcomeUnknown,
    PermissionDenied,
    TooManyRequests,
    Unavailable,
)
from distroml.http.handling.job_pages import (
    NamePattern,
    ProjectName,
    TagFilters,
    iter_cooperatively,
    statuses,
)
from distroml.http.handling.table import (
    Access,
    Call,
    ResponseSpec,
    Route,
    job_of,
    json_response,
    project_of,
)
from distroml.http.handling.writes import body_as, propose_or_raise, replay_headers, write_fields
from distroml.http.routes.jobs import job_response
from distroml.http.server.limits import Query
from distroml.http.views.jobs import JobView
from distroml.model import STOPPED, TERMINAL
from distroml.model.accounts import ALL_PROJECTS, Role
from distroml.model.commands import Outcome
from distroml.model.commands.housekeeping import PURGE_BATCH, LabelJob, PurgeJobs
from distroml.model.jobs.selection import Selection
from distroml.spec.labels import MAX_TAGS, Group, LabelChange, Notes, plain_tags, split_tag

MAX_BATCHES = MAX_JOBS // PURGE_BATCH + 1
_OUTCOMES = (*sorted(status.value for status in TERMINAL), STOPPED)
_SOME = Meta(max_length=2 * MAX_TAGS)


class LabelRequest(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A JSON Merge Patch of a job's tags, notes and group. Omitted values are unchanged, and null removes one."""

    tags: (
        Annotated[dict[str, str | int | float | bool | None], _SOME]
        | Annotated[list[str | int | float], _SOME]
    ) = {}
    notes: Notes | msgspec.UnsetType | None = msgspec.UNSET
    group: Group | msgspec.UnsetType | None = msgspec.UNSET


class PurgeRequest(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The conditions that select finished jobs for deletion. A job must meet all that are given."""

    status: Annotated[
        str | Annotated[list[str], Meta(min_length=1)] | None,
        Meta(description=f"some of {', '.join(_OUTCOMES)}"),
    ] = None
    older_than_s: (
        Annotated[
            float, Meta(ge=0, description="only jobs that finished at least this many seconds ago")
        ]
        | None
    ) = None
    name: NamePattern | None = None
    project: ProjectName | None = None
    group: Annotated[str, Meta(min_length=1, max_length=63)] | None = None
    tags: TagFilters = ()
    all: Annotated[bool, Meta(description="must be true if no filter is set")] = False
    dry_run: Annotated[bool, Meta(description="only report what would be removed")] = False


class PurgeView(Struct, frozen=True):
    """The jobs that a purge deleted or, in a dry run, would delete."""

    removed: Annotated[list[str], Meta(description="ids of the removed jobs, oldest first")]
    count: int
    dry_run: bool


async def label(call: Call, query: Query) -> web.StreamResponse:
    """Change the tags, notes or group of an active or finished job. Tags that are not named are unchanged."""
    body = await body_as(call, LabelRequest)
    change = LabelChange(
        tags=plain_tags(body.tags),
        notes=None if body.notes is msgspec.UNSET else body.notes or "",
        group=None if body.group is msgspec.UNSET else body.group or "",
    )
    command = LabelJob(**write_fields(call, change), job_id=call.job_id, change=change)
    outcome = await propose_or_raise(call, command)
    return await job_response(call, job_of(call), outcome=outcome)


async def purge(call: Call, query: Query) -> web.StreamResponse:
    """Delete all finished jobs that match the conditions, in the projects where the caller may submit.

    Each job is deleted as by ``DELETE /api/jobs/{job_id}``. Active jobs are never affected. Use ``dry_run`` to preview
    the result. If a purge is interrupted, repeat the request to finish it.
    """
    body = await body_as(call, PurgeRequest)
    if replace(body, dry_run=False) == PurgeRequest():
        raise InvalidRequest(
            'Specify which ended jobs to remove, by status, older_than_s, name, project, group or tags; {"all": true} means all of them.'
        )
    command = PurgeJobs(
        **write_fields(call, body),
        selection=_selection(call, body),
        # An age of 0 must not depend on whether the clocks of two nodes agree.
        ended_before=call.now - body.older_than_s if body.older_than_s else None,
    )
    if body.dry_run:
        state = call.services.state()
        needed, jobs = needed_jobs(state), iter_cooperatively(state.jobs.values())
        job_ids = [job.job_id async for job in jobs if command.removes(job, needed)]
        return json_response(PurgeView(job_ids, len(job_ids), dry_run=True))
    outcomes = await _in_batches(call, command)
    removed = [job_id for outcome in outcomes for job_id in outcome.job_ids]
    response = json_response(PurgeView(removed, len(removed), dry_run=False))
    response.headers.update(replay_headers(outcomes[-1]))
    return response


async def _in_batches(call: Call, command: PurgeJobs) -> list[Outcome]:
    """Propose a purge repeatedly until a batch is not full, and return the outcomes.

    Each batch has its own idempotency key, so a retry at any node replays the finished batches and performs the rest.
    """
    outcomes: list[Outcome] = []
    for number in range(MAX_BATCHES):
        batch = (
            replace(command, key=f"{command.key} {number}") if command.key and number else command
        )
        try:
            outcomes.append(await propose_or_raise(call, batch))
        except (Unavailable, OutcomeUnknown, TooManyRequests) as error:
            if not outcomes:
                raise
            raise OutcomeUnknown(
                f"The purge was interrupted after {number * PURGE_BATCH} jobs; repeat the request to finish it. {error.detail}"
            ) from None
        if len(outcomes[-1].job_ids) < PURGE_BATCH:
            break
    return outcomes


def _selection(call: Call, body: PurgeRequest) -> Selection:
    names = [body.status] if isinstance(body.status, str) else body.status or ()
    return Selection(
        statuses=statuses(names, _OUTCOMES),
        name=body.name,
        projects=_projects(call, body.project),
        group=body.group,
        tags=tuple(map(split_tag, body.tags)),
    )


def _projects(call: Call, named: str | None) -> tuple[str, ...] | None:
    """Return the projects to purge, or None for all projects."""
    if named is not None:
        return (project_of(call, Role.SUBMIT, named),)
    if call.caller.may(Role.SUBMIT, ALL_PROJECTS):
        return None
    return tuple(name for name in call.caller.roles if call.caller.may(Role.SUBMIT, name))


ROUTES = (
    Route(
        method="POST",
        path="/api/jobs/purge",
        name="purgeJobs",
        summary="Remove finished jobs by status, age, name, project, group or tag",
        tag="jobs",
        access=Access.SUBMIT,
        handler=purge,
        body=PurgeRequest,
        write=True,
        responses=(ResponseSpec(200, "The removed jobs", PurgeView),),
        errors=(NotBuilt, NotFound, PermissionDenied),
    ),
    Route(
        method="PATCH",
        path="/api/jobs/{job_id}",
        name="labelJob",
        summary="Change tags, notes or group of a job",
        tag="jobs",
        access=Access.SUBMIT,
        handler=label,
        body=LabelRequest,
        write=True,
        responses=(ResponseSpec(200, "The job", JobView),),
        errors=(NotBuilt,),
    ),
)
