"""Handlers that create, change and remove projects."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from distroml.consensus.handlers.admission import find_project
from distroml.consensus.handlers.change import Change, Context, Handlers, Refused
from distroml.consensus.handlers.datasets import without_datasets_of
from distroml.consensus.handlers.leftovers import disowned
from distroml.consensus.handlers.loose_files import with_loose_files_disowned
from distroml.consensus.handlers.webhooks import without_webhooks_of
from distroml.consensus.state import ClusterState
from distroml.model.commands.projects import ChangeProject, CreateProject, RemoveProject
from distroml.model.projects import MAX_PROJECTS, Project, patched
from distroml.spec.names import DEFAULT_PROJECT


def _create_project(state: ClusterState, context: Context, command: CreateProject) -> Change:
    if state.project(command.project.name) is not None:
        raise Refused(
            "conflict",
            f"Project '{command.project.name}' exists already; 'distroml project set' changes it.",
        )
    if len(state.projects.keys() | {DEFAULT_PROJECT}) >= MAX_PROJECTS:
        raise Refused(
            "conflict", f"A cluster has at most {MAX_PROJECTS} projects; remove one first."
        )
    return _with_project(state, command.project)


def _change_project(state: ClusterState, context: Context, command: ChangeProject) -> Change:
    return _with_project(state, patched(find_project(state, command.project), command.patch))


def _with_project(state: ClusterState, project: Project) -> Change:
    return Change(replace(state, projects={**state.projects, project.name: project}))


def _remove_project(state: ClusterState, context: Context, command: RemoveProject) -> Change:
    name = find_project(state, command.project).name
    if name == DEFAULT_PROJECT:
        raise Refused(
            "conflict", f"Project '{name}' cannot be removed; a quota of 0 slots closes it."
        )
    if jobs := sum(job.project == name for job in state.jobs.values()):
        raise Refused(
            "conflict",
            f"Project '{name}' still has jobs ({jobs}, finished ones included); remove them first.",
        )
    if name in state.worker_groups:
        raise Refused(
            "conflict",
            f"Project '{name}' still has groups of workers; 'distroml workers rm' removes them.",
        )
    # A later project of the same name must inherit nothing.
    state = with_loose_files_disowned(state, name)
    state = replace(
        without_webhooks_of(without_datasets_of(disowned(state, name), name), name),
        projects={key: project for key, project in state.projects.items() if key != name},
        start_debts={key: debt for key, debt in state.start_debts.items() if key != name},
        saved_views={key: views for key, views in state.saved_views.items() if key != name},
        claims={key: job_id for key, job_id in state.claims.items() if key != name},
        project_totals={key: totals for key, totals in state.project_totals.items() if key != name},
        accounts=state.accounts.without_project(name, context.at),
        audit=state.audit.without_project(name),
    )
    return Change(state)


HANDLERS: Final[Handlers] = {
    CreateProject: _create_project,
    ChangeProject: _change_project,
    RemoveProject: _remove_project,
}
