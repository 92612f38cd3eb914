"""Pausing and resuming a job."""

from __future__ import annotations

from aiohttp import web

from distroml.errors import NotBuilt
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, job_of
from distroml.http.handling.writes import proposed, write_fields
from distroml.http.routes.jobs import job_response
from distroml.http.server import limits
from distroml.http.server.limits import Query
from distroml.http.views import jobs as views
from distroml.model.commands.pausing import PauseJob, ResumeJob


async def pause(call: Call, query: Query) -> web.StreamResponse:
    """Have a job save at a step boundary and free its slots; it is PAUSED then. Asking again changes nothing."""
    return await _ask(call, PauseJob)


async def resume(call: Call, query: Query) -> web.StreamResponse:
    """Put a paused job back at its place in the queue; one that is not paused is left as it is."""
    return await _ask(call, ResumeJob)


async def _ask(call: Call, kind: type[PauseJob | ResumeJob]) -> web.Response:
    await limits.read_nothing(call.request, call.settings)
    outcome = await proposed(call, kind(**write_fields(call), job_id=call.job_id))
    return await job_response(call, job_of(call), status=202, outcome=outcome)


ROUTES = (
    Route(
        method="POST",
        path="/api/jobs/{job_id}/pause",
        name="pauseJob",
        summary="Save a job's state and free its slots",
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
