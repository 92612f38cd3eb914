"""Where a job may start out of turn: on nodes that it will have left before any job that waits for them can start.

Pure; used by ``scheduler`` once the queue was served. Time limits are all that is known of when jobs end. So if all jobs
run until their limits, each waiting one starts when it would have anyway. Two bounds see to that: the latest that the small
job frees its slots, and the earliest that a waiting one has enough. Where limits give no time for that, nothing may pass.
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
from distroml.runtime.coordinator.monitoring.facts import Facts, Now, ReconcilerSettings, lasted_s
from distroml.runtime.coordinator.scheduling.placement import Request
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from distroml.runtime.coordinator.scheduling.topology.wishes import most_ranks

MAX_ATTEMPTS: Final = 32
"""Jobs for which slots are searched in one turn without success."""
MAX_WAITERS: Final = 16
"""Jobs whose start is foreseen. Nothing passes on the nodes of further ones."""


class Tenure(Struct, frozen=True, kw_only=True):
    """The slots that a job has, and for how long."""

    project: str
    priority: int
    nodes: Sequence[str]
    """Of each rank."""
    gpus: Sequence[str]
    left_s: float
    """Until its time limit; infinite without one."""


def may_backfill(job: Job, *, has_topology: bool) -> bool:
    """Without labels the queue is strict unless a job asks otherwise."""
    if job.spec.time_limit_s is None:
        return False
    return has_topology if job.spec.backfill is None else job.spec.backfill


def time_left_s(job: Job, facts: Facts, now: Now) -> float:
    limit_s = job.spec.time_limit_s
    return math.inf if limit_s is None else max(0.0, limit_s - lasted_s(job, facts, now))


def ending_s(settings: ReconcilerSettings) -> float:
    """How long a run can keep its slots beyond its time limit (``time_limit``, ``completion``)."""
    saving_s = settings.final_checkpoint_wait_s + settings.final_commit_wait_s
    return settings.stop_deadline_s + saving_s


def tenures_of(active: Iterable[Job], facts: Facts, now: Now) -> list[Tenure]:
    """Of the jobs that have slots and are not about to leave them."""
    return [
        Tenure(
            project=job.project,
            priority=job.spec.priority,
            nodes=[one.node for one in generation.members],
            gpus=generation.gpus_of_ranks,
            left_s=time_left_s(job, facts, now),
        )
        for job in active
        if job.status in ASSIGNED and (generation := job.generation) is not None
        if not (job.is_to_end or job.is_to_release or generation.vacated)
    ]


class Outlook:
    """When a waiting job can start at the earliest, if ``tenures`` last until their limits.

    In doubt that is sooner: all other slots count as free, and so do those of nodes that may return.
    """

    def __init__(
        self, waiter: Request, hosts: Iterable[Host], tenures: Iterable[Tenure], returning: int
    ) -> None:
        self._waiter, self._returning = waiter, returning
        self._hosts = [host for host in hosts if not host.closed]
        self._tenures = sorted(tenures, key=lambda one: one.left_s)
        self._ends_s = [one.left_s for one in self._tenures]
        self._too_few, self._enough = -1, len(self._tenures) + 1
        """What is known of how many of them have to end."""

    def leaves(self, seconds: float) -> bool:
        """Whether it is known to wait for so long, and not for ever."""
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
        taken = Counter(chain.from_iterable(one.nodes for one in staying))
        gpus = frozenset(chain.from_iterable(one.gpus for one in staying))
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
