"""What administrators ask of projects."""

from __future__ import annotations

from distroml.model.commands.base import Write
from distroml.model.projects import Project, ProjectPatch


class CreateProject(Write, frozen=True, gc=False, kw_only=True):
    """Make a project under a name that is free."""

    project: Project


class ChangeProject(Write, frozen=True, gc=False, kw_only=True):
    """Change some settings of a project, so that two changes at once do not undo each other."""

    project: str
    patch: ProjectPatch


class RemoveProject(Write, frozen=True, gc=False, kw_only=True):
    """Delete a project that has no jobs, with all else that belongs to it."""

    project: str


ProjectCommand = CreateProject | ChangeProject | RemoveProject
