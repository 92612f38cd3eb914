"""Checks of the servers and directories that a job's trackers may write to.

With accounts, a server must be an allowed webhook destination, and a directory must be within a store of the job's
project. Without accounts, every user is already an administrator.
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
    """Return the allowlist for tracker servers: that of webhooks with accounts, and wildcards without."""
    return state.notifications.allowed if state.accounts.required else _ANYWHERE


def check_target(state: ClusterState, project: str, tracker: str, target: Target) -> None:
    """Raise PermissionDenied unless jobs of ``project`` may currently write to the tracker's target."""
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
    stores = [parse_project_store(url, field) for url in project.stores] if project else []
    roots = [store.place for store in stores if store.scheme == "file"]
    if not any(map(PurePosixPath(directory).is_relative_to, roots)):
        raise PermissionDenied(
            f"{field}: project '{name}' may write to {', '.join(roots) or 'no directory'}. An administrator of the "
            f"cluster can add file://{quote(directory)} to its stores.",
            field=field,
        )
