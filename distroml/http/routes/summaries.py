"""Summaries of jobs: steps, rate, time left and loss."""

from __future__ import annotations

from aiohttp import web

from distroml.http.handling.job_pages import ListQuery, page_of, with_views
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, job_of, json_response
from distroml.http.server.limits import Read
from distroml.http.views.summaries import JobSummary, JobSummaryList, summary_of


async def get_summary(call: Call, query: Read) -> web.StreamResponse:
    """Return a summary of a job's progress: its steps, rate, remaining time and loss."""
    [(job, view)] = [pair async for pair in with_views(call, [job_of(call)])]
    return json_response(summary_of(job, view, call.now))


async def list_summaries(call: Call, query: ListQuery) -> web.StreamResponse:
    """List the progress summaries of jobs (steps, rate, remaining time and loss), newest first."""
    jobs, cursor = page_of(call, query)
    summaries = [summary_of(job, view, call.now) async for job, view in with_views(call, jobs)]
    return json_response(JobSummaryList(summaries, cursor))


ROUTES = (
    Route(
        method="GET",
        path="/api/jobs/summaries",
        name="listSummaries",
        summary="List the steps, rate, time left and loss of each job",
        tag="jobs",
        access=Access.READ,
        handler=list_summaries,
        query=ListQuery,
        responses=(ResponseSpec(200, "A page of summaries", JobSummaryList),),
    ),
    Route(
        method="GET",
        path="/api/jobs/{job_id}/summary",
        name="getSummary",
        summary="Get the steps, rate, time left and loss of a job",
        tag="jobs",
        access=Access.READ,
        handler=get_summary,
        query=Read,
        responses=(ResponseSpec(200, "The summary", JobSummary),),
    ),
)
