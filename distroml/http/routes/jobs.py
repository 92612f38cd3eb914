"""Routes that submit, list, show, cancel, stop and remove jobs.

The state machine validates writes, since this node's view may be stale; a route only chooses which command to propose.
A retry with the same ``Idempotency-Key`` gets the original outcome, whatever has happened since.
"""

from __future__ import annotations

import asyncio
from typing import Annotated, Any, Literal

import msgspec
from aiohttp import web
from msgspec import Meta

from distroml.consensus.state import ClusterState
from distroml.errors import (
    CodeMissing,
    Conflict,
    InvalidRequest,
    InvalidSpec,
    InvalidTree,
    NotBuilt,
    NotFound,
    QuotaExceeded,
    StoreError,
)
from distroml.http.handling.job_pages import ListQuery, page_of
from distroml.http.handling.table import (
    Access,
    Call,
    ResponseSpec,
    Route,
    job_of,
    newest_of,
    newest_of_all,
)
from distroml.http.handling.writes import (
    check_outcome,
    job_write_fields,
    propose_or_raise,
    replay_headers,
)
from distroml.http.routes.job_admission import admit
from distroml.http.server import limits
from distroml.http.server.limits import JSON_TYPE, BriefRead, Query
from distroml.http.services import JobSummary
from distroml.http.views import jobs as views
from distroml.model import STOPPED, Job, JobStatus, levels
from distroml.model.commands import CancelJob, Outcome, RemoveJob, StopJob, StopRecovering
from distroml.spec import JobSpec
from distroml.spec.messages import plain_document
from distroml.spec.scripts import MAY_SPREAD

JOBS_PER_TURN = 100
"""The number of jobs that are serialized before yielding to the event loop."""


class DeleteQuery(Query, frozen=True, kw_only=True):
    """Query parameters for cancelling or removing a job."""

    only: (
        Annotated[
            Literal["cancel", "remove"],
            Meta(
                description="perform only this action, and respond with 409 if the job's state does not allow it; by default the job's state on the responding node selects the action"
            ),
        ]
        | None
    ) = None


# --- writes ------------------------------------------------------------------------------------------------------


async def submit(call: Call, query: Query) -> web.StreamResponse:
    """Validate a job specification and add the job to the queue.

    A retry with the same ``Idempotency-Key`` and specification returns the job that the first request created.
    """
    body = await limits.read_body(call.request, call.settings)
    if not body.strip():
        raise InvalidRequest("The body is empty; send a job specification as a JSON object.")
    return await submit_spec(call, body, plain_document(body))


async def submit_spec(call: Call, body: bytes, document: Any) -> web.Response:
    """Admit a job, propose it, and respond with it. The arguments are those of ``admit``."""
    admission = await admit(call, body, document)
    outcome = await call.services.propose(admission.command, call.settings.write_timeout_s)
    if admission.unresolved and outcome.error == InvalidSpec.slug:
        raise admission.unresolved
    check_outcome(outcome)
    job_id = outcome.job_id or admission.command.job_id
    job = call.services.state().known_job(job_id)
    if job is None:
        raise NotFound(f"Job '{job_id}' was made by this request and has been removed since.")
    response = await job_response(call, job, status=201, outcome=outcome)
    response.headers["Location"] = f"{call.request.path}/{job_id}"
    if admission.may_spread:
        response.headers["Warning"] = f'299 - "{MAY_SPREAD}"'
    return response


async def cancel_or_remove(call: Call, query: DeleteQuery) -> web.StreamResponse:
    """Cancel an active job (202), or remove a finished job (204).

    Set ``only`` to allow just one of the two actions. If the job's state does not permit that action, the response is
    409.
    """
    await limits.require_empty_body(call.request, call.settings)
    command = _deletion(call, query.only)
    outcome = await propose_or_raise(call, command)
    job = call.services.state().jobs.get(call.job_id)
    if job is None:
        return web.Response(status=204, headers=replay_headers(outcome))
    return await job_response(call, job, status=202, outcome=outcome)


def _deletion(call: Call, only: str | None) -> CancelJob | RemoveJob:
    write = job_write_fields(call, "DELETE", f"?only={only}" if only else "")
    job = call.services.state().known_job(call.job_id)
    if only == "remove" or (only is None and job is not None and job.terminal):
        return RemoveJob(**write)
    # Without ``only``, a job that ends meanwhile must keep its record, both now and on a retry.
    return CancelJob(**write, reason="cancelled by the user", if_active=only is None)


async def stop(call: Call, query: Query) -> web.StreamResponse:
    """Stop an active job after it saves a final checkpoint. Stopping a stopped job has no effect."""
    await limits.require_empty_body(call.request, call.settings)
    reason = "stopped by the user, after a final checkpoint"
    command = _stop_of(call.services.state(), call.job_id)(
        **job_write_fields(call, "POST", "/stop"), reason=reason
    )
    outcome = await call.services.propose(command, call.settings.write_timeout_s)
    job = call.services.state().jobs.get(call.job_id)
    if outcome.error != Conflict.slug or job is None or job.outcome != STOPPED:
        check_outcome(outcome)
    return await job_response(call, job_of(call), status=202, outcome=outcome)


def _stop_of(state: ClusterState, job_id: str) -> type[StopJob | StopRecovering]:
    """Return the command type that stops a job: ``StopRecovering`` during a recovery, if all nodes support it."""
    job = state.jobs.get(job_id)
    recovers = job is not None and job.status is JobStatus.RECOVERING
    return StopRecovering if recovers and levels.knows(state.level, StopRecovering) else StopJob


# --- reads -------------------------------------------------------------------------------------------------------


async def list_jobs(call: Call, query: ListQuery) -> web.StreamResponse:
    """List the jobs in the caller's projects, newest first. Pass ``next_cursor`` as ``cursor`` for the next page."""
    page, cursor = page_of(call, query)
    if query.brief and call.services.summaries() is not None:
        return _job_list([await _brief_body(call, job) for job in page], cursor)
    parts: list[bytes] = []
    rows = list(zip(page, await newest_of_all(call, page, one_of_many=True), strict=True))
    for start in range(0, len(rows), JOBS_PER_TURN):
        for job, newest in rows[start : start + JOBS_PER_TURN]:
            parts.append(call.shared.job_bodies.of(job, newest))
        await asyncio.sleep(0)
    return _job_list(parts, cursor)


def _job_list(parts: list[bytes], cursor: str | None) -> web.Response:
    end = b'],"next_cursor":' + msgspec.json.encode(cursor) + b"}"
    body = b'{"jobs":[' + b",".join(parts) + end
    return web.Response(body=body, content_type=JSON_TYPE)


async def get_job(call: Call, query: BriefRead) -> web.StreamResponse:
    """Return a job with its status, progress, workers and latest metrics."""
    if query.brief and call.services.summaries() is not None:
        return web.Response(body=await _brief_body(call, job_of(call)), content_type=JSON_TYPE)
    return await job_response(call, job_of(call))


async def _brief_body(call: Call, job: Job) -> bytes:
    summary = (call.services.summaries() or {}).get(job.job_id)
    if job.terminal:
        summary = JobSummary(generation=job.generation_number, newest=await newest_of(call, job))
    return call.shared.job_bodies.brief_of(job, summary)


# --- shared ------------------------------------------------------------------------------------------------------


async def job_response(
    call: Call, job: Job, *, status: int = 200, outcome: Outcome | None = None
) -> web.Response:
    """Build a response with the job's current state. Pass ``outcome`` when responding to a write."""
    # The log may advance while the job's metrics are read.
    index = call.services.state().index
    body = call.shared.job_bodies.of(job, await newest_of(call, job), keep=outcome is None)
    response = web.Response(body=body, status=status, content_type=JSON_TYPE)
    response.headers[limits.INDEX_HEADER] = str(index)
    if outcome is not None:
        response.headers.update(replay_headers(outcome))
    return response


_JOB = ResponseSpec(200, "The job", views.JobView)

ROUTES = (
    Route(
        method="POST",
        path="/api/jobs",
        name="submitJob",
        summary="Submit a job",
        tag="jobs",
        access=Access.SUBMIT,
        handler=submit,
        body=JobSpec,
        write=True,
        responses=(ResponseSpec(201, "The job as queued", views.JobView, headers=("Location",)),),
        errors=(
            InvalidSpec,
            CodeMissing,
            Conflict,
            InvalidTree,
            NotBuilt,
            NotFound,
            QuotaExceeded,
            StoreError,
        ),
    ),
    Route(
        method="GET",
        path="/api/jobs",
        name="listJobs",
        summary="List jobs, newest first",
        tag="jobs",
        access=Access.READ,
        handler=list_jobs,
        query=ListQuery,
        responses=(ResponseSpec(200, "A page of jobs", views.JobList),),
    ),
    Route(
        method="GET",
        path="/api/jobs/{job_id}",
        name="getJob",
        summary="Get a job",
        tag="jobs",
        access=Access.READ,
        handler=get_job,
        query=BriefRead,
        responses=(_JOB,),
    ),
    Route(
        method="DELETE",
        path="/api/jobs/{job_id}",
        name="deleteJob",
        summary="Cancel an active job, or remove a finished one",
        tag="jobs",
        access=Access.SUBMIT,
        handler=cancel_or_remove,
        query=DeleteQuery,
        write=True,
        responses=(
            ResponseSpec(202, "The job, cancelled", views.JobView),
            ResponseSpec(204, "The finished job is removed"),
        ),
    ),
    Route(
        method="POST",
        path="/api/jobs/{job_id}/stop",
        name="stopJob",
        summary="Stop an active job after a final checkpoint",
        tag="jobs",
        access=Access.SUBMIT,
        handler=stop,
        write=True,
        responses=(ResponseSpec(202, "The job, stopping", views.JobView),),
    ),
)
