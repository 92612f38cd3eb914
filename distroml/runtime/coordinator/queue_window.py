"""The part of thousands of jobs that a turn of the coordinator looks at.

Pure. The queue is strict, so of thousands of waiting jobs only the first ones can start; looking at
all of them would take longer than an election timeout. An ended job matters only while some node
has not learned of its end and may still start its workers.
"""

from __future__ import annotations

from msgspec.structs import replace

from distroml.consensus.state import ClusterState
from distroml.model import TERMINAL, Job, JobStatus

WINDOW = 512
"""QUEUED jobs that are looked at; far more than can start in one turn."""


def present_part(state: ClusterState, applied_by_all: int, window: int = WINDOW) -> ClusterState:
    """``state`` without jobs that had ended by the log index ``applied_by_all``, and with a ``queue_window``."""
    present = {
        job_id: job
        for job_id, job in state.jobs.items()
        if job.change_index > applied_by_all or job.status not in TERMINAL
    }
    if len(present) < len(state.jobs):
        state = replace(state, jobs=present)
    return queue_window(state, window)


def queue_window(state: ClusterState, window: int = WINDOW) -> ClusterState:
    """``state`` without the QUEUED jobs after the first ``window`` ones.

    The scheduler skips jobs that are larger than the whole cluster, so they are counted separately:
    however many are at the head of the queue, they hide no other job.
    """
    queued = [job for job in state.jobs.values() if job.status is JobStatus.QUEUED]
    if len(queued) <= window:
        return state
    slots = sum(node.slots for node in state.nodes.values())
    queued.sort(key=_queue_order)
    fitting = [job for job in queued if job.spec.resources.fewest <= slots]
    larger = [job for job in queued if job.spec.resources.fewest > slots]
    # Keep jobs that will start from another job's checkpoint, so that it is not retired.
    behind = {job.job_id for job in (*fitting[window:], *larger[window:]) if job.initial is None}
    return replace(state, jobs={key: job for key, job in state.jobs.items() if key not in behind})


def _queue_order(job: Job) -> tuple[int, int, str]:
    return (-job.spec.priority, job.submit_index, job.job_id)
