"""The part of thousands of jobs that a turn of the coordinator looks at.

Pure. The queue is strict, so of thousands of waiting jobs only the first ones can start; looking at
all of them would take longer than an election timeout. An ended job matters only while some node
has not learned of its end and may still start its workers.
"""

from __future__ import annotations

from collections import defaultdict

from msgspec.structs import replace

from distroml.consensus.state import ClusterState
from distroml.consensus.usage import exceeded, least_of, takes_gpus
from distroml.model import TERMINAL, Job, JobStatus
from distroml.projects import Quota

WINDOW = 512
"""QUEUED jobs that are looked at; far more than can start in one turn."""
LEAST_PER_PROJECT = 4
"""The projects that have such jobs share the window, and each gets this much of it at least."""
_AT_REST = TERMINAL | {JobStatus.PAUSED}


def present_part(state: ClusterState, applied_by_all: int, window: int = WINDOW) -> ClusterState:
    """``state`` without jobs that had ended or paused by the log index ``applied_by_all``, and with a ``queue_window``."""
    present = {
        job_id: job
        for job_id, job in state.jobs.items()
        if job.change_index > applied_by_all
        or job.status not in _AT_REST
        or (job.status not in TERMINAL and _concerns_others(job))
    }
    if len(present) < len(state.jobs):
        state = replace(state, jobs=present)
    return queue_window(state, window)


def queue_window(state: ClusterState, window: int = WINDOW) -> ClusterState:
    """``state`` without the QUEUED jobs after the first ``window`` ones.

    The scheduler skips jobs that are larger than the whole cluster or their quota, so they are counted
    separately: however many are at the head of the queue, they hide no other job.
    """
    queued = [job for job in state.jobs.values() if job.status is JobStatus.QUEUED]
    if len(queued) <= window:
        return state
    slots = sum(node.slots for node in state.nodes.values())
    queued.sort(key=_queue_order)
    quotas = {name: one.quota for name, one in state.projects.items() if one.quota != Quota()}
    lines: defaultdict[tuple[str, bool], list[Job]] = defaultdict(list)
    fitting: dict[tuple[str, int, bool], bool] = {}  # thousands of jobs have few sizes
    for job in queued:
        project, fewest = job.spec.project, job.spec.resources.fewest
        size = (project, fewest, project in quotas and takes_gpus(job.spec))
        if size not in fitting:
            fitting[size] = fewest <= slots and not exceeded(
                quotas.get(project, Quota()), least_of(job.spec)
            )
        lines[project, fitting[size]].append(job)
    each = max(window // len({project for project, _ in lines}), min(window, LEAST_PER_PROJECT))
    behind = {
        job.job_id for line in lines.values() for job in line[each:] if not _concerns_others(job)
    }
    return replace(state, jobs={key: job for key, job in state.jobs.items() if key not in behind})


def _concerns_others(job: Job) -> bool:
    """Whether it keeps another job's checkpoint from being retired, or says who is to have its slots."""
    return job.initial is not None or job.preempted is not None


def _queue_order(job: Job) -> tuple[int, int, str]:
    return (-job.spec.priority, job.submit_index, job.job_id)
