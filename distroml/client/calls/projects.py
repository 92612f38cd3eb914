"""Client methods for projects and their quotas."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from distroml.client.calls.base import Calls, blocking, new_key
from distroml.common.decoders import convert
from distroml.errors import InvalidRequest
from distroml.model.projects import NAME_RULE, ProjectName

if TYPE_CHECKING:
    from distroml.client import types


class ProjectCalls(Calls):
    """The ``AsyncClient`` methods for projects and their quotas."""

    async def projects(self) -> types.ProjectList:
        """List the projects that you are a member of, with quotas and usage: ``{"projects": [...]}``."""
        return await self._call("GET", "/api/projects")

    async def project(self, name: str) -> types.ProjectView:
        """Return a project with its quota and usage."""
        return await self._call("GET", _path(name))

    async def usage(self, days: int = 30) -> types.UsageHistory:
        """Return the slot-seconds and GPU-seconds that your projects used on each of the last ``days`` UTC days."""
        return await self._call("GET", "/api/usage", params={"days": days})

    async def create_project(
        self, /, name: str, *, key: str | None = None, **settings: object
    ) -> types.ProjectView:
        """Create a project. ``settings`` are named as in the API, such as ``weight=2, quota={"slots": 8}``.

        Raises:
            Conflict: the name is taken.
        """
        body = msgspec.json.encode({"name": _checked(name), **settings})
        return await self._call("POST", "/api/projects", body=body, key=key or new_key())

    async def change_project(
        self, /, name: str, *, key: str | None = None, **settings: object
    ) -> types.ProjectView:
        """Update the given settings of a project, leaving the others unchanged. ``None`` removes a limit."""
        body = msgspec.json.encode(settings)
        return await self._call("PATCH", _path(name), body=body, key=key or new_key())

    async def remove_project(self, name: str, *, key: str | None = None) -> None:
        """Remove a project.

        Raises:
            Conflict: it still has jobs.
        """
        await self._transport.call("DELETE", _path(name), key=key or new_key())


class BlockingProjectCalls:
    """Synchronous versions of the ``ProjectCalls`` methods, for ``Client``."""

    projects = blocking(ProjectCalls.projects)
    project = blocking(ProjectCalls.project)
    usage = blocking(ProjectCalls.usage)
    create_project = blocking(ProjectCalls.create_project)
    change_project = blocking(ProjectCalls.change_project)
    remove_project = blocking(ProjectCalls.remove_project)


def _path(name: str) -> str:
    return f"/api/projects/{_checked(name)}"


def _checked(name: str) -> str:
    try:
        convert(name, ProjectName)
    except ValueError:
        raise InvalidRequest(
            f"A project's name is {NAME_RULE}; {name!r} is not.", field="name"
        ) from None
    return name
