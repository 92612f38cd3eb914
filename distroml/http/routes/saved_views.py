"""Saved views: filters, orders and columns of the table of runs, which a project keeps by name."""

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
from distroml.http.handling.writes import body_as, proposed, replayed, write_fields
from distroml.http.server import limits
from distroml.http.server.limits import Query, Read
from distroml.http.views.jobs import Timestamp, timestamp
from distroml.model.accounts import Role
from distroml.model.commands.saved_views import RemoveView, SaveView
from distroml.model.projects import SavedView, ViewName, ViewQuery


class ViewsQuery(Read, frozen=True, kw_only=True):
    """Parameters of a list of views."""

    project: Annotated[ProjectName, Meta(description="default: all of yours")] | None = None


class RemovalQuery(Query, frozen=True, kw_only=True):
    """Which view to remove. A name may have characters that a path cannot."""

    name: ViewName
    project: ProjectName | None = None


class SaveViewRequest(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A view to keep."""

    name: ViewName
    query: ViewQuery
    project: ProjectName | None = None


class SavedRunsView(Struct, frozen=True, kw_only=True):
    """A view of a project's runs."""

    project: str
    name: str
    query: Annotated[str, Meta(description="of the dashboard's address /#/runs")]
    owner: Annotated[str, Meta(description="who saved it first; empty without accounts")]
    saved_at: Timestamp


class SavedViewList(Struct, frozen=True):
    """By project and name."""

    views: list[SavedRunsView]


async def list_views(call: Call, query: ViewsQuery) -> web.StreamResponse:
    """The saved views of your projects."""
    saved = call.services.state().saved_views
    projects = sorted(name for name in saved if query.project in (None, name))
    views = [_shown(name, *one) for name in projects for one in sorted(saved[name].items())]
    return json_response(SavedViewList(views))


async def save_view(call: Call, query: Query) -> web.StreamResponse:
    """Keep a view for all members of a project. It replaces one of the same name, if that is yours or you are an admin."""
    wish = await body_as(call, SaveViewRequest)
    asker = _asker(call, wish.project, wish.name)
    command = SaveView(**write_fields(call, wish), **asker, name=wish.name, query=wish.query)
    outcome = await proposed(call, command)
    view = call.services.state().saved_views.get(command.project, {}).get(wish.name)
    if view is None:
        raise NotFound(f"View '{wish.name}' was saved by this request and has been removed since.")
    response = json_response(_shown(command.project, wish.name, view))
    response.headers.update(replayed(outcome))
    return response


async def remove_view(call: Call, query: RemovalQuery) -> web.StreamResponse:
    """Remove a view of yours or, as an admin of its project, anybody's."""
    await limits.read_nothing(call.request, call.settings)
    asker = _asker(call, query.project, query.name)
    command = RemoveView(**write_fields(call), **asker, name=query.name)
    return web.Response(status=204, headers=replayed(await proposed(call, command)))


def _asker(call: Call, named: str | None, name: str) -> dict[str, Any]:
    """Who asks. What the log would refuse for their role does not enter it."""
    caller, project = call.caller, project_of(call, Role.SUBMIT, named)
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
