"""Routes for projects. Members can read their own; cluster admins create, change and remove them."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Annotated

from aiohttp import web
from msgspec import Meta

from distroml.consensus.accounting import daily_use
from distroml.consensus.accounting.inventory import leftover_bytes, loose_bytes
from distroml.consensus.state import ClusterState
from distroml.errors import InvalidSpec, NotBuilt, NotFound
from distroml.http.handling.table import (
    Access,
    Call,
    ResponseSpec,
    Route,
    json_response,
    project_of,
)
from distroml.http.handling.writes import body_as, propose_or_raise, replay_headers, write_fields
from distroml.http.server import limits
from distroml.http.server.limits import Query, Read
from distroml.http.views.projects import (
    ProjectList,
    ProjectView,
    UsageHistory,
    daily_usage,
    project_view,
)
from distroml.model import ADMITTED, Job
from distroml.model.accounts import Role
from distroml.model.commands import Outcome
from distroml.model.commands.projects import ChangeProject, CreateProject, RemoveProject
from distroml.model.jobs.accounting.timesheets import ProjectTotals
from distroml.model.levels import Feature
from distroml.model.projects import NewProject, Project, ProjectPatch, patched
from distroml.spec.names import DEFAULT_PROJECT
from distroml.spec.store_urls import parse_project_store


class UsageQuery(Read, frozen=True, kw_only=True):
    """Query parameters of the daily usage history."""

    days: Annotated[
        int, Meta(ge=1, le=daily_use.MAX_DAYS, description="number of days, ending today")
    ] = 30


async def list_projects(call: Call, query: Read) -> web.StreamResponse:
    """List the caller's projects with their quotas and current usage."""
    state = call.services.state()
    return json_response(ProjectList(await _views(state, _readable(call, state))))


async def get_usage(call: Call, query: UsageQuery) -> web.StreamResponse:
    """Return the slot time and GPU time that the caller's projects used on each day (UTC), including today."""
    state, now = call.services.state(), call.now
    if state.level < Feature.DAILY_USAGE:
        raise NotBuilt(
            "Usage over time is counted once the cluster's upgrade is finished; 'distroml upgrade' shows how far that is."
        )
    today = daily_use.day_of(now)
    days = range(today - query.days + 1, today + 1)
    admitted: dict[str, list[Job]] = {name: [] for name in _readable(call, state)}
    for job in state.jobs.values():
        if job.status in ADMITTED and job.project in admitted:
            admitted[job.project].append(job)
    projects = []
    for name, jobs in admitted.items():
        await asyncio.sleep(0)  # hundreds of projects may each have a year of data
        counted = state.project_totals.get(name, ProjectTotals()).days
        projects.append(daily_usage(name, counted, jobs, days, now))
    dates = [datetime.fromtimestamp(day * daily_use.DAY_S, UTC).date().isoformat() for day in days]
    return json_response(UsageHistory(days=dates, projects=projects))


async def get_project(call: Call, query: Read) -> web.StreamResponse:
    """Return a project with its settings, quota and current usage."""
    return await _project_response(call, _named(call))


async def create_project(call: Call, query: Query) -> web.StreamResponse:
    """Create a project. To add members, create tokens that have a role in it."""
    new = await body_as(call, NewProject)
    _check_stores(new)
    project = patched(Project(name=new.name, uid=secrets.token_hex(8)), new)
    command = CreateProject(**write_fields(call, new), project=project)
    response = await _project_response(call, new.name, await propose_or_raise(call, command))
    response.set_status(201)
    response.headers["Location"] = f"/api/projects/{new.name}"
    return response


async def change_project(call: Call, query: Query) -> web.StreamResponse:
    """Update a project's settings. Omitted settings are unchanged, and null removes a limit."""
    patch = await body_as(call, ProjectPatch)
    _check_stores(patch)
    command = ChangeProject(**write_fields(call, patch), project=_named(call), patch=patch)
    return await _project_response(call, command.project, await propose_or_raise(call, command))


async def remove_project(call: Call, query: Query) -> web.StreamResponse:
    """Remove a project that has no jobs. Tokens lose their roles in it."""
    await limits.require_empty_body(call.request, call.settings)
    outcome = await propose_or_raise(
        call, RemoveProject(**write_fields(call), project=_named(call))
    )
    return web.Response(status=204, headers=replay_headers(outcome))


def _readable(call: Call, state: ClusterState) -> list[str]:
    names = {DEFAULT_PROJECT, *state.projects}
    return sorted(name for name in names if call.caller.may(Role.READ, name))


def _named(call: Call) -> str:
    return call.request.match_info["project"]


def _check_stores(patch: ProjectPatch) -> None:
    for number, url in enumerate(patch.stores or ()):
        parse_project_store(url, f"stores[{number}]")


async def _project_response(call: Call, name: str, outcome: Outcome | None = None) -> web.Response:
    [view] = await _views(call.services.state(), [project_of(call, Role.READ, name)])
    response = json_response(view)
    response.headers.update(replay_headers(outcome))
    return response


async def _views(state: ClusterState, names: Iterable[str]) -> list[ProjectView]:
    jobs: dict[str, list[Job]] = {name: [] for name in names}
    for job in state.jobs.values():
        if job.project in jobs:
            jobs[job.project].append(job)
    views, leftovers = [], leftover_bytes(state)
    loose = loose_bytes(state)
    for project in filter(None, map(state.project, jobs)):
        await asyncio.sleep(0)  # a project may have thousands of jobs
        views.append(
            project_view(project, jobs[project.name], leftovers[project.name], loose[project.name])
        )
    return views


_PROJECT = ResponseSpec(200, "The project", ProjectView)

ROUTES = (
    Route(
        method="GET",
        path="/api/projects",
        name="listProjects",
        summary="List your projects, with quotas and usage",
        tag="projects",
        access=Access.READ,
        handler=list_projects,
        query=Read,
        responses=(ResponseSpec(200, "The projects", ProjectList),),
    ),
    Route(
        method="GET",
        path="/api/usage",
        name="getUsage",
        summary="Get the daily slot and GPU time of your projects",
        tag="projects",
        access=Access.READ,
        handler=get_usage,
        query=UsageQuery,
        responses=(ResponseSpec(200, "The usage", UsageHistory),),
        errors=(NotBuilt,),
    ),
    Route(
        method="POST",
        path="/api/projects",
        name="createProject",
        summary="Create a project",
        tag="projects",
        access=Access.CLUSTER_ADMIN,
        handler=create_project,
        body=NewProject,
        write=True,
        responses=(ResponseSpec(201, "The new project", ProjectView, headers=("Location",)),),
        errors=(InvalidSpec, NotBuilt, NotFound),
    ),
    Route(
        method="GET",
        path="/api/projects/{project}",
        name="getProject",
        summary="Get a project",
        tag="projects",
        access=Access.READ,
        handler=get_project,
        query=Read,
        responses=(_PROJECT,),
        errors=(NotFound,),
    ),
    Route(
        method="PATCH",
        path="/api/projects/{project}",
        name="changeProject",
        summary="Change a project's quota, weight or policy",
        tag="projects",
        access=Access.CLUSTER_ADMIN,
        handler=change_project,
        body=ProjectPatch,
        write=True,
        responses=(_PROJECT,),
        errors=(InvalidSpec, NotBuilt, NotFound),
    ),
    Route(
        method="DELETE",
        path="/api/projects/{project}",
        name="removeProject",
        summary="Remove a project that has no jobs",
        tag="projects",
        access=Access.CLUSTER_ADMIN,
        handler=remove_project,
        write=True,
        responses=(ResponseSpec(204, "The project is removed"),),
        errors=(NotBuilt, NotFound),
    ),
)
