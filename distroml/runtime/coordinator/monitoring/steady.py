"""Detection of a steady cluster, in which the leader can run the reconciler less often.

Pure. Before any deadline can expire, the cluster stops being steady: a node becomes suspect, or a job stalls, starts,
saves or recovers. A queued job can start only after a report or a log entry, and both trigger the reconciler.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from distroml.model import Job, JobStatus
from distroml.runtime.coordinator.monitoring.facts import Facts, sighting_of
from distroml.runtime.coordinator.monitoring.failure_detector import Health

SETTLED_S: Final = 5.0
"""The age after which a generation's start needs no more urgent decisions."""
MOVING_S: Final = 0.5
"""The time without a step after which a job may be starting to hang."""


def is_steady(active: Iterable[Job], facts: Facts) -> bool:
    """Return whether no node is suspect and every active job has never started or is training normally.

    The result is False if a running job has a time limit, or if the reconciler skipped some jobs.
    """
    if facts.skipped or any(node.health is Health.SUSPECT for node in facts.nodes.values()):
        return False
    return all(job.generation is None or _just_trains(job, facts) for job in active)


def is_quiet(active: Iterable[Job], facts: Facts) -> bool:
    """Return whether the cluster is steady except for long steps, so that nothing is due within a second or two."""
    if facts.skipped or any(node.health is Health.SUSPECT for node in facts.nodes.values()):
        return False
    return all(has_settled(job, facts) and job.spec.time_limit_s is None for job in active)


def _just_trains(job: Job, facts: Facts) -> bool:
    still_s = facts.observed_s - sighting_of(job, facts).still_since_s
    return has_settled(job, facts) and job.spec.time_limit_s is None and still_s <= MOVING_S


def has_settled(job: Job, facts: Facts) -> bool:
    """Return whether a job has been running for ``SETTLED_S`` and is not failing or finishing."""
    seen = sighting_of(job, facts)
    return (
        job.status is JobStatus.RUNNING
        and job.outgoing is None
        and seen.failing_since_s is None
        and seen.finished_since_s is None
        and facts.observed_s - seen.generation_since_s >= SETTLED_S
    )
