"""Handlers that save, replace and remove views of runs."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from distroml.consensus.handlers.admission import find_project
from distroml.consensus.handlers.change import Change, Context, Handlers, Refused
from distroml.consensus.state import ClusterState
from distroml.model.commands.saved_views import RemoveView, SaveView
from distroml.model.projects import MAX_VIEWS, SavedView


def _save_view(state: ClusterState, context: Context, command: SaveView) -> Change:
    views = _changeable(state, command)
    before = views.get(command.name)
    if before is None and len(views) >= MAX_VIEWS:
        raise Refused(
            "conflict",
            f"Project '{command.project}' has {MAX_VIEWS} saved views; remove one first.",
        )
    owner = before.owner if before else command.owner
    view = SavedView(query=command.query, owner=owner, saved_at=context.at)
    return _with_views(state, command.project, {**views, command.name: view})


def _remove_view(state: ClusterState, context: Context, command: RemoveView) -> Change:
    views = _changeable(state, command)
    if command.name not in views:
        raise Refused("not-found", f"Project '{command.project}' has no view '{command.name}'.")
    others = {name: view for name, view in views.items() if name != command.name}
    return _with_views(state, command.project, others)


def _changeable(state: ClusterState, command: SaveView | RemoveView) -> dict[str, SavedView]:
    """Return a project's saved views. Raises Refused if the caller may not change the named view."""
    views = state.saved_views.get(find_project(state, command.project).name, {})
    view = views.get(command.name)
    if view is not None and view.owner != command.owner and not command.is_admin:
        raise Refused(
            "permission-denied",
            f"The view '{command.name}' is somebody else's; only they or an administrator of the project may change it.",
        )
    return views


def _with_views(state: ClusterState, project: str, views: dict[str, SavedView]) -> Change:
    by_project = {
        name: saved for name, saved in {**state.saved_views, project: views}.items() if saved
    }
    return Change(replace(state, saved_views=by_project))


HANDLERS: Final[Handlers] = {SaveView: _save_view, RemoveView: _remove_view}
