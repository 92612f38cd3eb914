"""Routes that show the queue of waiting jobs and change a job's priority."""

from __future__ import annotations

import asyncio
from typing import Annotated

from aiohttp import web
from msgspec import Meta, Struct

from distroml.errors import NotBuilt, NotFound
from distroml.http.handling.table import (
    Access,
    Call,
    ResponseSpec,
    Route,
    job_of,
    json_response,
    project_of,
)
from distroml.http.handling.writes import body_as, propose_or_raise, write_fields
from distroml.http.routes.jobs import job_response
from distroml.http.server.limits import Query, Read
from distroml.http.views.jobs import JobView
from distroml.http.views.queue import QueueView, queue_view
from distroml.model.accounts import Role
from distroml.model.commands.priority import SetPriority
from distroml.spec import MAX_PRIORITY


class QueueQuery(Read, frozen=True, kw_only=True):
    """Query parameters that filter and paginate the queue."""

    project: Annotated[str, Meta(min_length=1, description="only this project's jobs")] | None = (
        None
    )
    offset: Annotated[int, Meta(ge=0, le=1_000_000)] = 0
    limit: Annotated[int, Meta(ge=1, le=1000)] = 100


class PriorityRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The new priority of a job."""

    priority: Annotated[
        int,
        Meta(
            ge=-MAX_PRIORITY,
            le=MAX_PRIORITY,
            description="within a project, jobs with a higher priority start first",
        ),
    ]


async def get_queue(call: Call, query: QueueQuery) -> web.StreamResponse:
    """List the QUEUED and RECOVERING jobs in scheduling order, with what each is waiting for.

    The response also includes each project's share of the cluster.
    """
    project = query.project and project_of(call, Role.READ, query.project)
    plan, state = call.services.schedule(), call.services.state()
    view = await asyncio.to_thread(queue_view, state, plan, project, query.offset, query.limit)
    return json_response(view)


async def set_priority(call: Call, query: Query) -> web.StreamResponse:
    """Change the priority of an unfinished job. For a running job, the priority affects preemption."""
    body = await body_as(call, PriorityRequest)
    command = SetPriority(**write_fields(call, body), job_id=call.job_id, priority=body.priority)
    outcome = await propose_or_raise(call, command)
    return await job_response(call, job_of(call), outcome=outcome)


ROUTES = (
    Route(
        method="GET",
        path="/api/queue",
        name="getQueue",
        summary="List queued jobs in order, with why each waits and the projects' fair shares",
        tag="jobs",
        access=Access.READ,
        handler=get_queue,
        query=QueueQuery,
        responses=(ResponseSpec(200, "A page of the queue", QueueView),),
        errors=(NotFound,),
    ),
    Route(
        method="POST",
        path="/api/jobs/{job_id}/priority",
        name="setPriority",
        summary="Change a job's priority",
        tag="jobs",
        access=Access.SUBMIT,
        handler=set_priority,
        body=PriorityRequest,
        write=True,
        responses=(ResponseSpec(200, "The job", JobView),),
        errors=(NotBuilt,),
    ),
)
