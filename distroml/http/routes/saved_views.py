"""Routes for saved views: a project's named filters, sort orders and columns for the table of runs."""

from __future__ import annotations

from typing import Annotated, Any

from aiohttp import web
from msgspec import Meta, Struct

from distroml.errors import Conflict, NotBuilt, NotFound, PermissionDenied
from distroml.http.handling.job_pages import ProjectName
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
from distroml.http.views.jobs import Timestamp, timestamp
from distroml.model.accounts import Role
from distroml.model.commands.saved_views import RemoveView, SaveView
from distroml.model.projects import SavedView, ViewName, ViewQuery


class ViewsQuery(Read, frozen=True, kw_only=True):
    """Parameters of a list of views."""

    project: (
        Annotated[ProjectName, Meta(description="only this project; default: all your projects")]
        | None
    ) = None


class RemovalQuery(Query, frozen=True, kw_only=True):
    """Query parameters that name the view to remove. The name is not in the path, where it might be invalid."""

    name: ViewName
    project: ProjectName | None = None


class SaveViewRequest(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A request to save a view of the table of runs under a name."""

    name: ViewName
    query: ViewQuery
    project: ProjectName | None = None


class SavedRunsView(Struct, frozen=True, kw_only=True):
    """A saved filter, sort order and set of columns for a project's table of runs."""

    project: str
    name: str
    query: Annotated[str, Meta(description="query string of the dashboard's /#/runs page")]
    owner: Annotated[str, Meta(description="creator of the view; empty without accounts")]
    saved_at: Timestamp


class SavedViewList(Struct, frozen=True):
    """Saved views, sorted by project and name."""

    views: list[SavedRunsView]


async def list_views(call: Call, query: ViewsQuery) -> web.StreamResponse:
    """List the saved views of runs in the caller's projects."""
    saved = call.services.state().saved_views
    projects = sorted(name for name in saved if query.project in (None, name))
    views = [_shown(name, *item) for name in projects for item in sorted(saved[name].items())]
    return json_response(SavedViewList(views))


async def save_view(call: Call, query: Query) -> web.StreamResponse:
    """Save a view of runs for all members of a project.

    An existing view with the same name is replaced if the caller owns it or is an admin of the project.
    """
    body = await body_as(call, SaveViewRequest)
    requester = _requester_fields(call, body.project, body.name)
    command = SaveView(**write_fields(call, body), **requester, name=body.name, query=body.query)
    outcome = await propose_or_raise(call, command)
    view = call.services.state().saved_views.get(command.project, {}).get(body.name)
    if view is None:
        raise NotFound(f"View '{body.name}' was saved by this request and has been removed since.")
    response = json_response(_shown(command.project, body.name, view))
    response.headers.update(replay_headers(outcome))
    return response


async def remove_view(call: Call, query: RemovalQuery) -> web.StreamResponse:
    """Remove a saved view. The caller must own it or be an admin of its project."""
    await limits.require_empty_body(call.request, call.settings)
    requester = _requester_fields(call, query.project, query.name)
    command = RemoveView(**write_fields(call), **requester, name=query.name)
    return web.Response(status=204, headers=replay_headers(await propose_or_raise(call, command)))


def _requester_fields(call: Call, project_name: str | None, name: str) -> dict[str, Any]:
    """Check that the caller may change a view, and return the command's project, owner and admin fields.

    Checking here keeps commands that the state machine would reject out of the log.
    """
    caller, project = call.caller, project_of(call, Role.SUBMIT, project_name)
    owner = caller.name if caller.subject else ""
    is_admin = caller.may(Role.ADMIN, project)
    view = call.services.state().saved_views.get(project, {}).get(name)
    if view is not None and view.owner != owner and not is_admin:
        raise PermissionDenied(
            f"The view '{name}' is somebody else's; only they or an administrator of the project may change it."
        )
    return {"project": project, "owner": owner, "is_admin": is_admin}


def _shown(project: str, name: str, view: SavedView) -> SavedRunsView:
    saved_at = timestamp(view.saved_at)
    return SavedRunsView(
        project=project, name=name, query=view.query, owner=view.owner, saved_at=saved_at
    )


ROUTES = (
    Route(
        method="GET",
        path="/api/views",
        name="listViews",
        summary="List saved views of runs",
        tag="experiments",
        access=Access.READ,
        handler=list_views,
        query=ViewsQuery,
        responses=(ResponseSpec(200, "The views", SavedViewList),),
    ),
    Route(
        method="POST",
        path="/api/views",
        name="saveView",
        summary="Save a view of a project's runs",
        tag="experiments",
        access=Access.SUBMIT,
        handler=save_view,
        body=SaveViewRequest,
        write=True,
        responses=(ResponseSpec(200, "The view", SavedRunsView),),
        errors=(Conflict, NotBuilt, NotFound, PermissionDenied),
    ),
    Route(
        method="DELETE",
        path="/api/views",
        name="removeView",
        summary="Remove a saved view",
        tag="experiments",
        access=Access.SUBMIT,
        handler=remove_view,
        query=RemovalQuery,
        write=True,
        responses=(ResponseSpec(204, "The view is removed"),),
        errors=(NotBuilt, NotFound, PermissionDenied),
    ),
)
