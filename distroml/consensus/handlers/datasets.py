"""Handlers for dataset tasks and dataset versions."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from msgspec.structs import asdict, replace

from distroml.consensus.handlers.admission import find_project
from distroml.consensus.handlers.change import (
    Change,
    Context,
    Handlers,
    Refused,
    find_job,
    with_job,
)
from distroml.consensus.handlers.jobs import submit_job
from distroml.consensus.handlers.pins import find_version
from distroml.consensus.state import ClusterState
from distroml.errors import NotFound
from distroml.model import Job, JobStatus
from distroml.model.commands import datasets as c
from distroml.model.datasets.dataset import (
    MAX_PINS,
    Catalog,
    DatasetVersion,
    listed,
    name_problem,
    resolve,
    updated_pin,
    versions_of,
)
from distroml.model.datasets.task import DatasetTask, TaskStatus
from distroml.model.datasets.task_jobs import Order, failure_of
from distroml.spec.datasets import held_out_of

MAX_VERSIONS = 2000
"""The maximum number of dataset versions. This and the next three limits apply per project."""
MAX_NAMES = 10_000
"""The number of dataset names whose last version number is remembered.

Beyond the limit, the name that was removed first starts again at version 1.
"""
MAX_RUNNING_TASKS = 64
MAX_ENDED_TASKS = 100
MAX_REASON_CHARACTERS: Final = 4000


# --- tasks -------------------------------------------------------------------------------------------------------


def _start_task(state: ClusterState, context: Context, command: c.StartDatasetTask) -> Change:
    order = command.order
    if problem := name_problem(order.name):
        raise Refused("invalid-spec", problem)
    find_project(state, order.project)
    if order.source is not None:
        find_version(state, order.project, order.source.reference)
    _check_room(state, order)
    change = submit_job(state, context, command)
    task = DatasetTask(
        job_id=command.job_id,
        order=order,
        created_at=context.at,
        created_by=change.state.jobs[command.job_id].submitted_by,
    )
    tasks = change.state.dataset_tasks | {task.job_id: task}
    return replace(change, state=replace(change.state, dataset_tasks=tasks))


def _check_room(state: ClusterState, order: Order) -> None:
    running = list(_running(state, order.project))
    if len(running) >= MAX_RUNNING_TASKS:
        raise Refused(
            "too-many-requests",
            f"Project '{order.project}' has {MAX_RUNNING_TASKS} tasks of datasets under way; ask again when one has ended.",
        )
    if order.kind != "verify" and (problem := _fullness(state, order.project)):
        raise Refused("conflict", problem)
    for other in running:
        if other.order.kind == order.kind == "prepare" and other.order.url == order.url:
            raise Refused(
                "conflict",
                f"Job '{other.job_id}' is writing to {order.url}; wait for it, cancel it, or name another place.",
            )


def _fullness(state: ClusterState, project: str) -> str:
    """Return an error message if a project has reached ``MAX_VERSIONS``, or ""."""
    if sum(map(len, state.datasets.get(project, Catalog()).versions.values())) < MAX_VERSIONS:
        return ""
    return f"Project '{project}' has {MAX_VERSIONS:,} versions of datasets, which is the limit; 'distroml dataset rm' removes one."


def _finish_task(state: ClusterState, context: Context, command: c.FinishDatasetTask) -> Change:
    task = _find_task(state, command.job_id)
    if not task.is_running:
        return Change(state, job_id=task.job_id)
    job = state.jobs[task.job_id]
    if job.status is not JobStatus.COMPLETED:
        raise Refused("wrong-status", f"job '{job.job_id}' is {job.status}")
    task = replace(task, notes=command.notes)
    if command.indexed is None:
        reason = "The files are as they were registered."
        state = _ended(state, context, task, TaskStatus.DONE, reason, dataset=task.order.source)
    else:
        state = _committed(state, context, task, command.indexed)
    return Change(state, job_id=task.job_id)


def _fail_task(state: ClusterState, context: Context, command: c.FailDatasetTask) -> Change:
    task = _find_task(state, command.job_id)
    if task.is_running:
        state = _ended(state, context, task, TaskStatus.FAILED, command.reason)
    return Change(state, job_id=task.job_id)


def fail_orphaned_tasks(context: Context, change: Change) -> Change:
    """Extend a change to fail the dataset tasks whose jobs it removed, failed or cancelled."""
    state = change.state
    for event in change.events:
        task = state.dataset_tasks.get(event.job_id or "")
        if task and task.is_running and (reason := _loss_of(state.jobs.get(task.job_id))):
            state = _ended(state, context, task, TaskStatus.FAILED, reason)
    return change if state is change.state else replace(change, state=state)


def _loss_of(job: Job | None) -> str:
    if job is None:
        return "Its job was removed before what it had found was committed; ask again."
    return failure_of(job) if job.terminal and job.status is not JobStatus.COMPLETED else ""


def _find_task(state: ClusterState, job_id: str) -> DatasetTask:
    task = state.dataset_tasks.get(job_id)
    if task is None:
        raise Refused("not-found", f"There is no task '{job_id}'.")
    return task


def _running(state: ClusterState, project: str) -> Iterator[DatasetTask]:
    return (
        task for task in state.dataset_tasks.values() if task.is_running and task.project == project
    )


def _ended(
    state: ClusterState,
    context: Context,
    task: DatasetTask,
    status: TaskStatus,
    reason: str,
    **changes: Any,
) -> ClusterState:
    """Mark a task as finished, and evict the project's oldest finished tasks over the limit.

    Tasks are ordered by finish time, so the one that a client is waiting for is evicted last.
    """
    tasks = {
        job_id: other for job_id, other in state.dataset_tasks.items() if job_id != task.job_id
    }
    tasks[task.job_id] = replace(
        task,
        status=status,
        reason=reason[:MAX_REASON_CHARACTERS],
        finished_at=context.at,
        **changes,
    )
    ended = [
        other for other in tasks.values() if other.project == task.project and not other.is_running
    ]
    for other in ended[:-MAX_ENDED_TASKS]:
        del tasks[other.job_id]
    return replace(state, dataset_tasks=tasks)


# --- versions ----------------------------------------------------------------------------------------------------


def _committed(
    state: ClusterState, context: Context, task: DatasetTask, indexed: c.Indexed
) -> ClusterState:
    order, catalog = task.order, state.datasets.get(task.project, Catalog())
    new = DatasetVersion(
        project=order.project,
        name=order.name,
        version=catalog.numbers.get(order.name, 0) + 1,
        shuffle=order.shuffle,
        shard_size=order.shard_size,
        created_at=context.at,
        created_by=task.created_by,
        log_index=context.index,
        **asdict(indexed),
    )
    versions = catalog.versions.get(order.name, ())
    if same := next((version for version in versions if _content(version) == _content(new)), None):
        # Adopt the new index: the old one may be lost, and different warnings change an index's bytes.
        new = replace(same, index=new.index, skipped=new.skipped)
        reason = _unchanged(same, versions[-1])
        versions = tuple(new if version is same else version for version in versions)
    elif problem := _fullness(state, order.project):
        return _ended(state, context, task, TaskStatus.FAILED, problem)
    else:
        versions, reason = (*versions, new), f"Registered as {new.reference}."
    state = _with_versions(state, order.project, order.name, versions)
    return _ended(state, context, task, TaskStatus.DONE, reason, dataset=new)


def _content(version: DatasetVersion) -> object:
    return version.digest, version.url, version.shuffle, version.shard_size


def _unchanged(same: DatasetVersion, newest: DatasetVersion) -> str:
    reason = f"These files are {same.reference} already."
    if same is newest:
        return reason
    return f"{reason} '{same.name}' alone still means {newest.reference}, until that is removed."


def _with_versions(
    state: ClusterState, project: str, name: str, versions: tuple[DatasetVersion, ...]
) -> ClusterState:
    catalog = state.datasets.get(project, Catalog())
    named, numbers = catalog.versions | {name: versions}, catalog.numbers.copy()
    numbers[name] = max([numbers.pop(name, 0), *(version.version for version in versions)])
    if not versions:
        del named[name]
    if len(numbers) > MAX_NAMES:
        del numbers[next(other for other in numbers if other not in named)]
    catalogs = state.datasets | {project: Catalog(versions=named, numbers=numbers)}
    return replace(state, datasets=catalogs)


def _open_dataset(state: ClusterState, context: Context, command: c.OpenDataset) -> Change:
    job = find_job(state, command.job_id)
    if job.terminal or command.reference in job.opened:
        return Change(state)
    try:
        version = resolve(state.datasets, job.project, command.reference, job.submit_index)
    except NotFound as error:
        raise Refused(NotFound.slug, error.detail) from None
    opened = job.opened | {command.reference: version.reference}
    return Change(with_job(state, replace(job, opened=opened)))


def _pin_path(state: ClusterState, context: Context, command: c.PinPath) -> Change:
    job = find_job(state, command.job_id)
    pin = updated_pin(job.path_pins.get(command.path_key), command.found)
    pins = job.path_pins | {command.path_key: pin}
    if job.terminal or pins == job.path_pins:
        return Change(state)
    if len(pins) > MAX_PINS:
        raise Refused("conflict", f"A job pins at most {MAX_PINS} paths.")
    return Change(with_job(state, replace(job, path_pins=pins)))


def _remove_dataset(state: ClusterState, context: Context, command: c.RemoveDataset) -> Change:
    named = find_version(state, command.project, command.name)
    versions = versions_of(state.datasets, command.project, named.name)
    to_remove = versions if command.name == named.name else (named,)
    if len(to_remove) > 1 and not command.all_versions:
        raise Refused(
            "conflict",
            f"Dataset '{named.name}' has {len(to_remove)} versions: {listed(to_remove)}. Name one, or ask for all of them.",
        )
    references = {version.reference for version in to_remove}
    for job_id, used in _uses(state, command.project):
        if used in references:
            raise Refused(
                "conflict",
                f"Job '{job_id}' uses {used}; wait until it has ended, or cancel it.",
            )
    remaining = tuple(version for version in versions if version.reference not in references)
    return Change(_with_versions(state, command.project, named.name, remaining))


def _uses(state: ClusterState, project: str) -> Iterator[tuple[str, str]]:
    """Yield (job id, reference) for each dataset version that a project's active jobs read."""
    for task in _running(state, project):
        if task.order.source is not None:
            yield task.job_id, task.order.source.reference
    for job in state.jobs.values():
        if (job.datasets or job.opened) and job.project == project and not job.terminal:
            yield from ((job.job_id, pin.dataset.reference) for pin in job.datasets)
            yield from ((job.job_id, reference) for reference in job.opened.values())
            if job.datasets and (held_out := held_out_of(job.spec)):
                with suppress(NotFound):
                    version = resolve(state.datasets, project, held_out, job.submit_index)
                    yield job.job_id, version.reference


def without_datasets_of(state: ClusterState, project: str) -> ClusterState:
    """Drop a project's catalog and tasks, so that a later project of that name inherits nothing.

    Raises Refused if the project still has datasets.
    """
    if names := state.datasets.get(project, Catalog()).versions:
        raise Refused(
            "conflict",
            f"Project '{project}' still has datasets ({len(names)}); 'distroml dataset rm' removes them.",
        )
    catalogs = {name: catalog for name, catalog in state.datasets.items() if name != project}
    tasks = {
        job_id: task for job_id, task in state.dataset_tasks.items() if task.project != project
    }
    return replace(state, datasets=catalogs, dataset_tasks=tasks)


HANDLERS: Final[Handlers] = {
    c.StartDatasetTask: _start_task,
    c.FinishDatasetTask: _finish_task,
    c.FailDatasetTask: _fail_task,
    c.OpenDataset: _open_dataset,
    c.PinPath: _pin_path,
    c.RemoveDataset: _remove_dataset,
}
