"""Commands with which administrators create, change and remove projects."""

from __future__ import annotations

from distroml.model.commands.base import Write
from distroml.model.projects import Project, ProjectPatch


class CreateProject(Write, frozen=True, gc=False, kw_only=True):
    """Create a project. Its name must be unused."""

    project: Project


class ChangeProject(Write, frozen=True, gc=False, kw_only=True):
    """Patch a project's settings. Concurrent patches of different settings do not overwrite each other."""

    project: str
    patch: ProjectPatch


class RemoveProject(Write, frozen=True, gc=False, kw_only=True):
    """Delete a project and its settings. It must have no jobs, datasets or worker groups."""

    project: str


ProjectCommand = CreateProject | ChangeProject | RemoveProject
