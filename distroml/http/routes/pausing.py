"""Pausing and resuming a job."""

from __future__ import annotations

from aiohttp import web

from distroml.errors import NotBuilt
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, job_of
from distroml.http.handling.writes import propose_or_raise, write_fields
from distroml.http.routes.jobs import job_response
from distroml.http.server import limits
from distroml.http.server.limits import Query
from distroml.http.views import jobs as views
from distroml.model.commands.pausing import PauseJob, ResumeJob


async def pause(call: Call, query: Query) -> web.StreamResponse:
    """Pause a job: it saves its state at a step boundary, releases its slots and becomes PAUSED.

    Repeating the request has no effect.
    """
    return await _propose_and_respond(call, PauseJob)


async def resume(call: Call, query: Query) -> web.StreamResponse:
    """Return a paused job to its former position in the queue. This has no effect on a job that is not paused."""
    return await _propose_and_respond(call, ResumeJob)


async def _propose_and_respond(call: Call, kind: type[PauseJob | ResumeJob]) -> web.Response:
    await limits.require_empty_body(call.request, call.settings)
    outcome = await propose_or_raise(call, kind(**write_fields(call), job_id=call.job_id))
    return await job_response(call, job_of(call), status=202, outcome=outcome)


ROUTES = (
    Route(
        method="POST",
        path="/api/jobs/{job_id}/pause",
        name="pauseJob",
        summary="Pause a job: save its state and free its slots",
        tag="jobs",
        access=Access.SUBMIT,
        handler=pause,
        write=True,
        responses=(ResponseSpec(202, "The job, paused or about to be", views.JobView),),
        errors=(NotBuilt,),
    ),
    Route(
        method="POST",
        path="/api/jobs/{job_id}/resume",
        name="resumeJob",
        summary="Resume a paused job",
        tag="jobs",
        access=Access.SUBMIT,
        handler=resume,
        write=True,
        responses=(ResponseSpec(202, "The job, no longer paused", views.JobView),),
        errors=(NotBuilt,),
    ),
)
