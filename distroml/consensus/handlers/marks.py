"""Marks the hosts that anomalies are blamed on, and sets those aside that keep erring, or their GPUs.

A job's code can fake a fault, so a host is closed to that project alone, and quarantines have their usual limits.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from distroml.consensus.handlers.change import Change, Context, new_event
from distroml.consensus.handlers.gpu_health import with_quarantine
from distroml.consensus.handlers.host_failures import with_failures
from distroml.model import FailureKind, Job
from distroml.model.jobs.health import Anomaly
from distroml.model.jobs.incidents import HOST_FAULTS
from distroml.model.nodes.host_failures import Mark

REPEATED: Final = 3
"""So many marks of one project set a host aside, even if no anomaly calls it faulty."""
MAX_MARKS: Final = 48
"""Kept for a node."""
_QUARANTINED: Final = "it has given wrong results repeatedly"
"""Not the anomaly's reason, which is the job's text: all projects see that of a GPU."""


class Marked(NamedTuple):
    change: Change
    remarks: list[str]
    """What was taken out of use."""


def marked(
    change: Change, context: Context, job: Job, anomaly: Anomaly, *, can_spare_gpus: bool
) -> Marked:
    """With one mark for each node, or GPU, of the suspects."""
    remarks: list[str] = []
    if anomaly.acquits:
        change = _acquitted(change, job, anomaly.kind)
    if anomaly.kind not in HOST_FAULTS and anomaly.kind is not FailureKind.SLOW_HOST:
        return Marked(change, remarks)
    for name, uuid in dict.fromkeys((one.node, one.gpu) for one in anomaly.suspects):
        if name not in change.state.nodes:
            continue
        mark = Mark(
            at=context.at, job_id=job.job_id, project=job.project, kind=anomaly.kind, gpu=uuid
        )
        failures = change.state.nodes[name].failures
        marks = _newest((*failures.marks_at(context.at), mark))
        change = with_failures(change, name, replace(failures, marks=marks))
        count = sum(_sort(one) == _sort(mark) for one in marks)
        if mark.is_fault and (anomaly.is_faulty or count >= REPEATED):
            change, more = _taken_out(change, context, name, mark, can_spare_gpus=can_spare_gpus)
            remarks += more
    return Marked(change, remarks)


def _acquitted(change: Change, job: Job, kind: FailureKind) -> Change:
    """A host that is set aside stays so: other jobs' marks may have contributed."""
    for name, node in change.state.nodes.items():
        marks = node.failures.marks
        kept = tuple(one for one in marks if (one.job_id, one.kind) != (job.job_id, kind))
        if kept != marks:
            change = with_failures(change, name, replace(node.failures, marks=kept))
    return change


def _sort(mark: Mark) -> tuple[str, str, bool]:
    """Marks add up if this is equal."""
    return mark.project, mark.gpu, mark.is_fault


def _newest(marks: Sequence[Mark]) -> tuple[Mark, ...]:
    """So few of each sort that no project pushes the others' out."""
    counts: Counter[tuple[str, str, bool]] = Counter()
    kept = []
    for one in reversed(marks):
        counts[_sort(one)] += 1
        if counts[_sort(one)] <= REPEATED:
            kept.append(one)
    return tuple(reversed(kept[:MAX_MARKS]))


def _taken_out(
    change: Change, context: Context, name: str, mark: Mark, *, can_spare_gpus: bool
) -> Marked:
    """No job may use a quarantined GPU, so a job that would have to wait for another has the host set aside instead."""
    node = change.state.nodes[name]
    gpu = node.gpu(mark.gpu) if can_spare_gpus else None
    if gpu and (out := with_quarantine(change, context, name, gpu, mark.job_id, _QUARANTINED)):
        remark = f"GPU {gpu.device.index} of node {name} is quarantined"
        return Marked(out, [remark] if out is not change else [])
    if mark.project in node.failures.faulty_for:
        return Marked(change, [])
    projects = tuple(sorted((*node.failures.faulty_for, mark.project)))
    change = with_failures(change, name, replace(node.failures, faulty_for=projects))
    reason = f"set aside, since {_QUARANTINED}"
    event = new_event(context, "node", node=name, status=node.status.value, reason=reason)
    return Marked(replace(change, events=(*change.events, event)), [f"node {name} is set aside"])
