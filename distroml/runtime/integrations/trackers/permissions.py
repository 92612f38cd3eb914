"""Where the nodes may write for a job's trackers. Pure.

With accounts, a server must be among the destinations that are allowed for webhooks, and a directory within a store of the job's
project. Without them everybody is an administrator already.
"""

from __future__ import annotations

from pathlib import PurePosixPath
from typing import Final
from urllib.parse import quote, urlsplit

from distroml.consensus.state import ClusterState
from distroml.errors import InvalidSpec, PermissionDenied
from distroml.runtime.integrations.webhooks.destinations import checked_url
from distroml.spec.store_urls import parse_project_store
from distroml.spec.tracking import Target, Tensorboard

_ANYWHERE: Final = ("*", "0.0.0.0/0", "::/0")


def destinations(state: ClusterState) -> tuple[str, ...]:
    """The rules for the addresses of trackers."""
    return state.notifications.allowed if state.accounts.required else _ANYWHERE


def check_target(state: ClusterState, project: str, tracker: str, target: Target) -> None:
    """Raises PermissionDenied unless a job of ``project`` may use it now."""
    if not isinstance(target, Tensorboard):
        _check_server(state, target.url, f"tracking.{tracker}.url")
    elif state.accounts.required:
        _check_directory(state, project, target.directory, f"tracking.{tracker}.directory")


def _check_server(state: ClusterState, url: str, field: str) -> None:
    server = urlsplit(url).netloc
    for rules, refusal in (
        (_ANYWHERE, "is malformed, or a link-local, metadata or multicast address"),
        (
            destinations(state),
            f"is not allowed. An administrator allows it with 'distroml webhook allow {server}'",
        ),
    ):
        try:
            checked_url(url, rules)
        except InvalidSpec:
            raise PermissionDenied(f"{field}: {server} {refusal}.", field=field) from None


def _check_directory(state: ClusterState, name: str, directory: str, field: str) -> None:
    project = state.project(name)
    stores = [parse_project_store(one, field) for one in project.stores] if project else []
    roots = [store.place for store in stores if store.scheme == "file"]
    if not any(map(PurePosixPath(directory).is_relative_to, roots)):
        raise PermissionDenied(
            f"{field}: project '{name}' may write to {', '.join(roots) or 'no directory'}. An administrator of the "
            f"cluster can add file://{quote(directory)} to its stores.",
            field=field,
        )
