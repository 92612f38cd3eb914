"""Records anomalies against hosts, and sets aside hosts or GPUs with repeated errors.

A *mark* is the record of one anomaly on the host that is suspected of causing it. A job's own code can cause any
anomaly, so only that job is excluded from the host or GPU. Only a probe quarantines a GPU.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence, Set
from typing import Final, NamedTuple

from msgspec.structs import replace

from distroml.consensus.handlers.change import Change, Context
from distroml.consensus.handlers.gpu_health import suspected, with_quarantine
from distroml.consensus.handlers.host_failures import announced, trusting_gpus, with_failures
from distroml.model import FailureKind, Job
from distroml.model.jobs.health import Anomaly
from distroml.model.jobs.incidents import HOST_FAULTS
from distroml.model.levels import Feature
from distroml.model.nodes.host_failures import Exclusion, Mark

REPEATED: Final = 3
"""The number of a project's anomalies on one host or GPU at which it is set aside.

It is set aside for the job that reports the last one, even if no anomaly declares it faulty.
"""
MAX_MARKS: Final = 48
"""The maximum number of anomaly records stored per node."""
_QUARANTINED: Final = "it has given wrong results repeatedly"
"""A generic reason that replaces the anomaly's own, since all projects see a GPU's reason."""
_ACQUITTED: Final = {
    FailureKind.SLOW_RANK: {FailureKind.SLOW_HOST},
    FailureKind.MISCALCULATION: {FailureKind.MISCALCULATION, FailureKind.NOT_FINITE},
}
"""Map from the type of an anomaly that clears its suspects to the types of marks it withdraws.

Any other type withdraws only marks of the same type.
"""


class Marked(NamedTuple):
    """The result of marking an anomaly's suspects."""

    change: Change
    job: Job
    """The updated job, which the caller must store."""
    remarks: list[str]
    """Descriptions of the hosts and GPUs that were taken out of use."""


def marked(
    change: Change, context: Context, job: Job, anomaly: Anomaly, *, can_spare_gpus: bool
) -> Marked:
    """Record an anomaly against the nodes or GPUs it suspects, and set repeat offenders aside.

    Only host faults and slow hosts are recorded. An anomaly with ``acquits`` first withdraws the job's matching marks.
    With ``can_spare_gpus``, a single GPU is set aside instead of its host.
    """
    remarks: list[str] = []
    excludes = change.state.level >= Feature.EXCLUSIONS
    if anomaly.acquits and excludes:
        change, job = _readmitted(change, job, _ACQUITTED.get(anomaly.kind, {anomaly.kind}))
    elif anomaly.acquits:
        change = _acquitted(change, job, anomaly.kind)
    if anomaly.kind not in HOST_FAULTS and anomaly.kind is not FailureKind.SLOW_HOST:
        return Marked(change, job, remarks)
    for name, uuid in dict.fromkeys((suspect.node, suspect.gpu) for suspect in anomaly.suspects):
        if name not in change.state.nodes:
            continue
        mark = Mark(
            at=context.at, job_id=job.job_id, project=job.project, kind=anomaly.kind, gpu=uuid
        )
        failures = change.state.nodes[name].failures
        marks = _newest((*failures.marks_at(context.at), mark))
        count = sum(_group_key(other) == _group_key(mark) for other in marks)
        is_repeated = mark.is_fault and (anomaly.is_faulty or count >= REPEATED)
        if is_repeated and excludes:
            marks = (*marks[:-1], replace(mark, is_repeated=True))
        change = with_failures(change, name, replace(failures, marks=marks))
        if is_repeated:
            close = _excluded if excludes else _taken_out
            change, job, more = close(
                change, context, job, name, mark, can_spare_gpus=can_spare_gpus
            )
            remarks += more
    return Marked(change, job, remarks)


def _excluded(
    change: Change, context: Context, job: Job, name: str, mark: Mark, *, can_spare_gpus: bool
) -> Marked:
    """Set a GPU aside for the job and have it probed, or set the host aside if no GPU can be spared."""
    node = change.state.nodes[name]
    if can_spare_gpus and (gpu := node.gpu(mark.gpu)):
        if gpu.uuid in job.health.faulty_gpus:
            return Marked(change, job, [])
        health = replace(job.health, faulty_gpus=(*job.health.faulty_gpus, gpu.uuid))
        change = suspected(change, context, name, gpu, job.job_id, "a job got wrong results on it")
        remark = f"GPU {gpu.device.index} of node {name} is set aside for this job"
        return Marked(change, replace(job, checked=health), [remark])
    if node.failures.is_faulty_for(job.project, job.job_id):
        return Marked(change, job, [])
    exclusions = (*node.failures.exclusions, Exclusion(project=job.project, job_ids=(job.job_id,)))
    change = with_failures(change, name, replace(node.failures, exclusions=exclusions))
    change = announced(change, context, name, "set aside for a job that got wrong results there")
    return Marked(change, job, [f"node {name} is set aside for this job"])


def _readmitted(change: Change, job: Job, kinds: Set[FailureKind]) -> tuple[Change, Job]:
    """Withdraw a job's marks of these types, and readmit hosts and GPUs with no other finding."""
    for name, node in change.state.nodes.items():
        own = [mark for mark in node.failures.marks if mark.job_id == job.job_id]
        wrong = [mark for mark in own if mark.kind in kinds]
        if not wrong:
            continue
        marks = tuple(mark for mark in node.failures.marks if mark not in wrong)
        failures = replace(node.failures, marks=marks)
        if wrong[0].is_fault and not any(mark.is_repeated for mark in own if mark not in wrong):
            failures = replace(failures, exclusions=failures.without_job(job.job_id).exclusions)
            job = replace(job, checked=trusting_gpus(job.health, node))
        change = with_failures(change, name, failures)
    return change, job


def _acquitted(change: Change, job: Job, kind: FailureKind) -> Change:
    """Withdraw a job's marks, below ``Feature.EXCLUSIONS``. Hosts already set aside stay so."""
    for name, node in change.state.nodes.items():
        marks = node.failures.marks
        remaining = tuple(mark for mark in marks if (mark.job_id, mark.kind) != (job.job_id, kind))
        if remaining != marks:
            change = with_failures(change, name, replace(node.failures, marks=remaining))
    return change


def _group_key(mark: Mark) -> tuple[str, str, bool]:
    """Return the key by which marks are grouped for counting."""
    return mark.project, mark.gpu, mark.is_fault


def _newest(marks: Sequence[Mark]) -> tuple[Mark, ...]:
    """Return a host's most recent anomaly marks, capped so that no project crowds out another."""
    counts: Counter[tuple[str, str, bool]] = Counter()
    newest = []
    for mark in reversed(marks):
        counts[_group_key(mark)] += 1
        if counts[_group_key(mark)] <= REPEATED:
            newest.append(mark)
    return tuple(reversed(newest[:MAX_MARKS]))


def _taken_out(
    change: Change, context: Context, job: Job, name: str, mark: Mark, *, can_spare_gpus: bool
) -> Marked:
    """Quarantine the GPU, or else set the host aside for the project. Only below ``Feature.EXCLUSIONS``."""
    node = change.state.nodes[name]
    gpu = node.gpu(mark.gpu) if can_spare_gpus else None
    if gpu and (out := with_quarantine(change, context, name, gpu, mark.job_id, _QUARANTINED)):
        remark = f"GPU {gpu.device.index} of node {name} is quarantined"
        return Marked(out, job, [remark] if out is not change else [])
    if mark.project in node.failures.faulty_for:
        return Marked(change, job, [])
    projects = tuple(sorted((*node.failures.faulty_for, mark.project)))
    change = with_failures(change, name, replace(node.failures, faulty_for=projects))
    change = announced(change, context, name, f"set aside, since {_QUARANTINED}")
    return Marked(change, job, [f"node {name} is set aside"])
