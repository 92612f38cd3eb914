"""Projects and their members on a node in memory, to ask a route as different callers."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from distroml.model.accounts import ALL_PROJECTS, Role
from distroml.model.projects import Project
from tests.http.auth.tokens import bearer, make_token
from tests.http.node import MemoryNode


def add_project(node: MemoryNode, name: str, **fields: Any) -> None:
    state = node.state()
    projects = {**state.projects, name: Project(name=name, **fields)}
    node.replica.state = replace(state, projects=projects)


def headers_of(node: MemoryNode, everywhere: Role | None = None, **roles: Role) -> dict[str, str]:
    """The headers of a new caller with these roles by project. From now on the node asks for credentials."""
    if everywhere is not None:
        roles[ALL_PROJECTS] = everywhere
    return bearer(make_token(node, roles, name=f"caller-{node.state().index}"))
