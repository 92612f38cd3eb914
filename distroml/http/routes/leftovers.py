"""Routes that list and delete leftovers: the files that deleted jobs still have in stores."""

from __future__ import annotations

from collections import defaultdict
from typing import Annotated

from aiohttp import web
from msgspec import Meta, Struct

from distroml.consensus.handlers.change import needed_jobs
from distroml.consensus.handlers.leftovers import MAX_LEFTOVERS, is_being_deleted
from distroml.consensus.protected_checkpoints import init_source_jobs
from distroml.errors import InvalidRequest, NotFound, PermissionDenied
from distroml.http.handling.job_pages import ProjectName
from distroml.http.handling.table import (
    Access,
    Call,
    ResponseSpec,
    Route,
    json_response,
    project_of,
)
from distroml.http.handling.writes import body_as, propose_or_raise
from distroml.http.server.limits import Query, Read
from distroml.http.views.jobs import Timestamp, timestamp
from distroml.model.accounts import Role
from distroml.model.commands.housekeeping import PURGE_BATCH, DeleteLeftovers
from distroml.model.jobs.leftovers import Leftover
from distroml.spec.store_urls import LOCAL


class LeftoverQuery(Read, frozen=True, kw_only=True):
    """Query parameters for listing the files of deleted jobs."""

    project: ProjectName | None = None


class FreeRequest(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The deleted jobs whose files are to be deleted. Set either ``jobs`` or ``all``."""

    jobs: Annotated[
        list[Annotated[str, Meta(max_length=63)]],
        Meta(max_length=MAX_LEFTOVERS, description="ids of deleted jobs"),
    ] = []
    all: Annotated[
        bool, Meta(description="select all deleted jobs whose files no other job needs")
    ] = False
    project: ProjectName | None = None


class LeftoverView(Struct, frozen=True, kw_only=True):
    """The files of one deleted job."""

    job_id: str
    name: str
    project: str
    store: str
    size_bytes: Annotated[int, Meta(description="bytes that count against the project's quota")]
    forgotten_at: Timestamp
    deleting: Annotated[
        bool, Meta(description="whether a node has yet to delete some of the files")
    ]
    evicted: Annotated[
        bool, Meta(description="whether the job was evicted rather than removed by a user")
    ] = False


class DroppedView(Struct, frozen=True, kw_only=True):
    """A project's deleted jobs whose files are no longer tracked, because the limit on records was reached."""

    project: str
    jobs: int
    size_bytes: Annotated[
        int, Meta(description="size of the files that these jobs left in their stores")
    ]
    last_at: Timestamp


class LeftoverList(Struct, frozen=True):
    """The files that deleted jobs left in stores, in the order in which the jobs were deleted."""

    leftovers: list[LeftoverView]
    dropped: list[DroppedView] = []


class FreedView(Struct, frozen=True, kw_only=True):
    """The jobs whose files are scheduled for deletion and no longer count against quotas."""

    jobs: list[str]
    size_bytes: int
    in_use: Annotated[
        list[str], Meta(description="jobs skipped because another job needs their files")
    ]
    awaits_confirmation: Annotated[
        bool,
        Meta(
            description="whether some files are in shared stores, where they remain until the restore is confirmed"
        ),
    ] = False


async def list_leftovers(call: Call, query: LeftoverQuery) -> web.StreamResponse:
    """List the files that removed and evicted jobs of the caller's projects still have in stores."""
    state = call.services.state()
    views = [
        LeftoverView(
            job_id=job_id,
            name=leftover.name,
            project=leftover.project,
            store=leftover.store,
            size_bytes=leftover.size_bytes,
            forgotten_at=timestamp(leftover.forgotten_at),
            deleting=is_being_deleted(state, leftover),
            evicted=leftover.evicted,
        )
        for job_id, leftover in _leftovers(call, Role.READ, query.project).items()
        if leftover.size_bytes or is_being_deleted(state, leftover)
    ]
    dropped = [
        DroppedView(
            project=name,
            jobs=totals.jobs,
            size_bytes=totals.size_bytes,
            last_at=timestamp(totals.last_at),
        )
        for name, totals in state.dropped_leftovers.items()
        if query.project in (None, name) and call.caller.may(Role.READ, name)
    ]
    return json_response(LeftoverList(views, dropped))


async def free(call: Call, query: Query) -> web.StreamResponse:
    """Permanently delete the files of removed and evicted jobs, in the projects where the caller may submit.

    With ``all``, files that another job still needs are skipped and listed in ``in_use``. Naming such a job explicitly
    is an error.
    """
    body = await body_as(call, FreeRequest)
    if bool(body.jobs) == body.all:
        raise InvalidRequest('Name deleted jobs in "jobs", or send {"all": true}; not both.')
    # The jobs may have just been removed through another node.
    await call.services.read_barrier(call.settings.write_timeout_s)
    leftovers = _leftovers(call, Role.SUBMIT, body.project)
    if unknown := [job_id for job_id in body.jobs if job_id not in leftovers]:
        raise NotFound(
            f"No files of a removed job '{unknown[0]}' are known in a project where you may submit; 'distroml checkpoint "
            "leftovers' lists them. Those of a job that is still listed go with 'distroml checkpoint rm'.",
            field="jobs",
        )
    chosen = body.jobs or [job_id for job_id, leftover in leftovers.items() if leftover.size_bytes]
    # Do not skip explicitly named jobs: the state machine rejects them and reports which job needs their files.
    state = call.services.state()
    in_use = {*init_source_jobs(state), *needed_jobs(state)} & set(chosen) if body.all else set()
    freed = [job_id for job_id in dict.fromkeys(chosen) if job_id not in in_use]
    by_project: defaultdict[str, list[str]] = defaultdict(list)
    for job_id in freed:
        by_project[leftovers[job_id].project].append(job_id)
    for project, job_ids in by_project.items():
        for start in range(0, len(job_ids), PURGE_BATCH):
            batch = tuple(job_ids[start : start + PURGE_BATCH])
            await propose_or_raise(call, DeleteLeftovers(project=project, job_ids=batch))
    size_bytes = sum(leftovers[job_id].size_bytes for job_id in freed)
    waits = not state.may_act_outside and any(leftovers[job_id].store != LOCAL for job_id in freed)
    return json_response(
        FreedView(
            jobs=freed, size_bytes=size_bytes, in_use=sorted(in_use), awaits_confirmation=waits
        )
    )


def _leftovers(call: Call, role: Role, project: str | None) -> dict[str, Leftover]:
    """Return the records of deleted jobs' files, by job id, in ``project`` or wherever the caller has ``role``."""
    if project is not None:
        project_of(call, role, project)
    return {
        job_id: leftover
        for job_id, leftover in call.services.state().leftovers.items()
        if project in (None, leftover.project) and call.caller.may(role, leftover.project)
    }


ROUTES = (
    Route(
        method="GET",
        path="/api/checkpoints/leftovers",
        name="listLeftovers",
        summary="List the files that deleted jobs have left in stores",
        tag="checkpoints",
        access=Access.READ,
        handler=list_leftovers,
        query=LeftoverQuery,
        responses=(ResponseSpec(200, "The leftovers", LeftoverList),),
        errors=(NotFound,),
    ),
    Route(
        method="POST",
        path="/api/checkpoints/free",
        name="freeLeftovers",
        summary="Delete the files that deleted jobs have left",
        tag="checkpoints",
        access=Access.SUBMIT,
        handler=free,
        body=FreeRequest,
        responses=(ResponseSpec(200, "The jobs whose files will be deleted", FreedView),),
        proposes=True,
        errors=(NotFound, PermissionDenied),
    ),
)
