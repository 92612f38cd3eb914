"""Handlers for the records of loose files: files on a node that no commit covers.

No records exist below ``Feature.LOOSE_FILES``, so nothing here changes an older state.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from typing import Final

from msgspec.structs import replace

from distroml.consensus.handlers.change import Change, Context, Handlers, Refused
from distroml.consensus.protected_checkpoints import init_source_jobs
from distroml.consensus.state import ClusterState
from distroml.model.commands.loose_files import (
    CopyLooseFiles,
    DiscardLooseFiles,
    RecordLooseCopy,
    RecordLooseFiles,
)
from distroml.model.nodes.loose_files import MAX_RECORDS, Directory, LooseFiles, LooseKind


def _record(state: ClusterState, context: Context, command: RecordLooseFiles) -> Change:
    gone = set(command.gone)
    # A replicated copy outlives its original: the node may have come back with an empty disk.
    loose = {
        name: record
        for name, record in state.loose.items()
        if not (name in gone and record.node == command.node and not record.tree)
    }
    for name, directory in command.found.items():
        if name in loose or len(loose) >= MAX_RECORDS:
            continue
        job_id = directory.job_id
        if directory.kind is LooseKind.UNLISTED or state.known_job(job_id):
            owner = state.jobs.get(job_id) or state.leftovers.get(job_id)
            project = owner.project if owner else ""
        elif earlier := [
            record for record in state.loose.values() if record.directory.job_id == job_id
        ]:
            project = earlier[0].project
        else:
            continue  # the job was removed meanwhile, and its directory goes with it
        loose[name] = LooseFiles(
            node=command.node,
            directory=directory,
            project=project if state.project(project) else "",
            counted_bytes=_counted_bytes(state, directory),
            found_at=context.at,
        )
    return Change(replace(state, loose=loose))


def _counted_bytes(state: ClusterState, directory: Directory) -> int:
    """Return the bytes of a loose directory that count against the quota.

    The code and committed files in a working directory are excluded, because they already count.
    """
    job = state.jobs.get(directory.job_id)
    if job is None or directory.kind is not LooseKind.UNCOMMITTED:
        return directory.size_bytes
    committed_bytes = job.code_bytes + (job.folder.size_bytes if job.folder else 0)
    return max(0, directory.size_bytes - committed_bytes)


def _record_copy(state: ClusterState, context: Context, command: RecordLooseCopy) -> Change:
    record = state.loose.get(command.name)
    if record is None or not record.is_only_copy:
        return Change(state)
    copied = replace(record, tree=command.tree, problem=command.problem, copy_requested=False)
    return Change(_with(state, command.name, copied))


def _request_copy(state: ClusterState, context: Context, command: CopyLooseFiles) -> Change:
    record = _find(state, command)
    if not record.is_only_copy:
        return Change(state)
    return Change(_with(state, command.name, replace(record, copy_requested=True, problem="")))


def _discard(state: ClusterState, context: Context, command: DiscardLooseFiles) -> Change:
    record = _find(state, command)
    user = init_source_jobs(state).get(record.directory.job_id)
    if user and record.directory.kind is LooseKind.UNLISTED:
        raise Refused(
            "conflict",
            f"Job {user} begins with a checkpoint of job '{record.directory.job_id}'; wait until it has ended, or cancel it.",
        )
    discarded = replace(record, discarded=True, tree="", copy_requested=False, problem="")
    return Change(without_unconfirmable(_with(state, command.name, discarded)))


def _find(state: ClusterState, command: CopyLooseFiles | DiscardLooseFiles) -> LooseFiles:
    record = state.loose.get(command.name)
    if record is None or record.project != command.project:
        raise Refused("not-found", f"There are no loose files '{command.name}'.")
    return record


def _with(state: ClusterState, name: str, record: LooseFiles) -> ClusterState:
    return replace(state, loose={**state.loose, name: record})


def _without(state: ClusterState, should_drop: Callable[[LooseFiles], bool]) -> ClusterState:
    remaining = {name: record for name, record in state.loose.items() if not should_drop(record)}
    return state if len(remaining) == len(state.loose) else replace(state, loose=remaining)


def without_unconfirmable(state: ClusterState) -> ClusterState:
    """Drop the discarded records of nodes that are no longer listed, and so will never confirm the deletion."""
    return _without(state, lambda record: record.discarded and record.node not in state.nodes)


def without_only_copies_on(state: ClusterState, node: str) -> ClusterState:
    """Drop the records of unreplicated files on a removed node. If it returns, it reports them again."""
    return _without(state, lambda record: record.node == node and not record.tree)


def without_run_directories_of(state: ClusterState, job_ids: Container[str]) -> ClusterState:
    """Drop the records of the run directories of jobs that a person removes. Their nodes then delete them."""
    return _without(
        state,
        lambda record: (
            record.directory.job_id in job_ids and record.directory.kind is not LooseKind.UNLISTED
        ),
    )


def with_loose_files_disowned(state: ClusterState, project: str) -> ClusterState:
    """Leave the loose files of a removed project to administrators, and not to a later project of that name."""
    own = {name: record for name, record in state.loose.items() if record.project == project}
    moved = {name: replace(record, project="") for name, record in own.items()}
    return replace(state, loose=state.loose | moved)


HANDLERS: Final[Handlers] = {
    RecordLooseFiles: _record,
    RecordLooseCopy: _record_copy,
    CopyLooseFiles: _request_copy,
    DiscardLooseFiles: _discard,
}
