"""Backfill: starting a job out of turn on nodes that it will vacate before they are needed.

Pure; used by ``scheduler`` after the regular pass. Time limits are the only information about when jobs end. If all
jobs run to their limits, backfill delays no waiting job, because it compares the latest time that the small job frees
its slots with the earliest time that a waiting job could start. If the limits give no such start time, nothing is
backfilled.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from distroml.model import ASSIGNED, Job
from distroml.runtime.coordinator.monitoring.facts import (
    Facts,
    Now,
    ReconcilerSettings,
    run_duration_s,
)
from distroml.runtime.coordinator.scheduling.placement import Request
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from distroml.runtime.coordinator.scheduling.topology.wishes import most_ranks

MAX_ATTEMPTS: Final = 32
"""The most unsuccessful backfill placements tried in one scheduling pass."""
MAX_WAITERS: Final = 16
"""The most waiting jobs whose start is predicted; nothing is backfilled on the others' nodes."""


class Tenure(Struct, frozen=True, kw_only=True):
    """The slots that a job has, and for how long."""

    project: str
    priority: int
    nodes: Sequence[str]
    """The node of each rank."""
    gpus: Sequence[str]
    left_s: float
    """The seconds until the job's time limit; infinite if it has none."""


def may_backfill(job: Job, *, has_topology: bool) -> bool:
    """Return whether a job may be backfilled ahead of waiting jobs, which requires a time limit.

    Unless the spec sets ``backfill``, it is enabled only in clusters with topology labels.
    """
    if job.spec.time_limit_s is None:
        return False
    return has_topology if job.spec.backfill is None else job.spec.backfill


def time_left_s(job: Job, facts: Facts, now: Now) -> float:
    limit_s = job.spec.time_limit_s
    return math.inf if limit_s is None else max(0.0, limit_s - run_duration_s(job, facts, now))


def ending_s(settings: ReconcilerSettings) -> float:
    """Return the longest time that a run can hold its slots beyond its time limit."""
    saving_s = settings.final_checkpoint_wait_s + settings.final_commit_wait_s
    return settings.stop_deadline_s + saving_s


def tenures_of(active: Iterable[Job], facts: Facts, now: Now) -> list[Tenure]:
    """Return the slots and remaining time of each running job that is not about to release them."""
    return [
        Tenure(
            project=job.project,
            priority=job.spec.priority,
            nodes=[member.node for member in generation.members],
            gpus=generation.gpus_of_ranks,
            left_s=time_left_s(job, facts, now),
        )
        for job in active
        if job.status in ASSIGNED and (generation := job.generation) is not None
        if not (job.should_stop or job.should_release_slots or generation.vacated)
    ]


class StartEstimate:
    """An estimate of a waiting job's earliest start, if running jobs last until their time limits.

    It errs on the early side: all other slots count as free, including those of nodes that may return.
    """

    def __init__(
        self, waiter: Request, hosts: Iterable[Host], tenures: Iterable[Tenure], returning: int
    ) -> None:
        self._waiter, self._returning = waiter, returning
        self._hosts = [host for host in hosts if not host.closed]
        self._tenures = sorted(tenures, key=lambda tenure: tenure.left_s)
        self._ends_s = [tenure.left_s for tenure in self._tenures]
        self._too_few, self._enough = -1, len(self._tenures) + 1
        """Known lower and upper bounds on how many running jobs must finish first."""

    def leaves(self, seconds: float) -> bool:
        """Return whether the job must wait at least ``seconds``, but has a predictable start."""
        return not self._starts_before(seconds) and self._starts_before(math.inf)

    def _starts_before(self, seconds: float) -> bool:
        ended = bisect_left(self._ends_s, seconds)
        if self._too_few < ended < self._enough:
            if self._ranks_beside(self._tenures[ended:]) >= self._waiter.least:
                self._enough = ended
            else:
                self._too_few = ended
        return ended >= self._enough

    def _ranks_beside(self, staying: Sequence[Tenure]) -> int:
        waiter = self._waiter
        taken = Counter(chain.from_iterable(tenure.nodes for tenure in staying))
        gpus = frozenset(chain.from_iterable(tenure.gpus for tenure in staying))
        hosts = [
            replace(
                host,
                free=host.slots - taken[host.node],
                gpus=replace(host.gpus, busy=gpus) if host.gpus else None,
            ).with_gpus(waiter.need)
            for host in self._hosts
        ]
        if waiter.one_node:
            return max([self._returning, *(host.free for host in hosts)])
        return self._returning + most_ranks(waiter.requirement, hosts)
