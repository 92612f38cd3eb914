"""Selection of the subset of jobs that one reconciler pass considers.

No I/O. The queue is strictly ordered, so only the first of thousands of waiting jobs can start, and examining all of
them would take longer than an election timeout. A finished job matters only while some node has not applied its end and
may still start its workers.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Hashable

from msgspec.structs import replace

from distroml.consensus.accounting.usage import exceeded, least_of
from distroml.consensus.state import ClusterState
from distroml.model import TERMINAL, Event, Job, JobStatus
from distroml.model.commands import Entry, SubmitJob
from distroml.runtime.coordinator.scheduling.needs import needs_of

WINDOW = 512
"""The number of QUEUED jobs that are considered; far more than can start in one reconciler pass."""
LEAST_PER_PROJECT = 4
"""Each project's minimum share of the window."""
LEAST_PER_KIND = 4
"""The jobs of each size and needs that are considered even beyond the window, up to doubling it.

This matters when no node suits the jobs inside the window.
"""
_AT_REST = TERMINAL | {JobStatus.PAUSED}


_Line = tuple[str, bool]
"""A project, and whether the jobs could ever start."""
_Order = tuple[int, int, str]


def relevant_state(state: ClusterState, applied_by_all: int, window: int = WINDOW) -> ClusterState:
    """Return ``state`` reduced to the jobs that a reconciler pass must consider.

    It omits jobs that finished or paused by log index ``applied_by_all``, jobs that wait for another job, and queued
    jobs beyond the window.
    """
    return queue_window(_without_jobs_at_rest(state, applied_by_all), window)


def queue_window(state: ClusterState, window: int = WINDOW) -> ClusterState:
    """Return ``state`` with its QUEUED jobs limited to about ``window``, shared among the projects.

    The scheduler skips jobs that are larger than the whole cluster or their quota, so they are counted
    separately: however many are at the head of the queue, they hide no other job.
    """
    return _cut_queue(state, _Kinds(), window)[0]


def contenders(state: ClusterState) -> ClusterState:
    """Return ``state`` without new jobs queued behind more equivalent jobs than the cluster has slots.

    The jobs ahead cannot all start, and whatever blocks them blocks the later ones too, so no decision depends on
    these.
    """
    slots = sum(node.slots for node in state.nodes.values())
    new = [
        job
        for job in state.jobs.values()
        if job.status is JobStatus.QUEUED and job.generation is None and not _concerns_others(job)
    ]
    ahead: Counter[object] = Counter()
    behind = set()
    for job in sorted(new, key=queue_order):
        kind = _kind_of(job)
        ahead[kind] += 1
        if ahead[kind] > slots + 1:
            behind.add(job.job_id)
    if not behind:
        return state
    return replace(state, jobs={key: job for key, job in state.jobs.items() if key not in behind})


def only_queues(entry: Entry | None, events: tuple[Event, ...]) -> bool:
    """Return whether an entry only queued a job, without changing other jobs, nodes or projects."""
    return entry is not None and type(entry.command) is SubmitJob and len(events) <= 1


class RelevantStateCache:
    """A cache of ``relevant_state``, which scans every job but is unchanged by most submissions."""

    def __init__(self, window: int = WINDOW) -> None:
        self.queued = 0
        """The number of QUEUED jobs in the cached result."""
        self._window = window
        self._state: ClusterState | None = None
        self._jobs: dict[str, Job] = {}
        self._contenders: dict[str, Job] | None = None
        self._kinds = _Kinds()
        self._ends: dict[int, _Order] = {}
        self._applied_from, self._applied_below = 0, math.inf
        """The range of ``applied_by_all`` for which the cached result is valid."""

    def of(self, state: ClusterState, applied_by_all: int) -> ClusterState:
        """Return ``relevant_state(state, applied_by_all)``, from the cache if it is still valid."""
        holds = self._applied_from <= applied_by_all < self._applied_below
        if state is not self._state or not holds:
            self._find(state, applied_by_all)
        return state if self._jobs is state.jobs else replace(state, jobs=self._jobs)

    def contenders_of(self, state: ClusterState, applied_by_all: int) -> ClusterState:
        """Return the cached state further reduced to the jobs that can affect a decision."""
        part = self.of(state, applied_by_all)
        if self._contenders is None:
            self._contenders = contenders(part).jobs
        return part if self._contenders is part.jobs else replace(part, jobs=self._contenders)

    def applied(self, state: ClusterState, entry: Entry | None, events: tuple[Event, ...]) -> None:
        """Carry the cache over to the state after an entry, or invalidate it.

        Call this either after every entry or never.
        """
        if self._state is None:
            return
        # A submit to a full table first evicts ended jobs, which are seldom in it.
        evictions = ("removed", "leftover_dropped")
        events = tuple(
            event for event in events if event.type not in evictions or event.job_id in self._jobs
        )
        holds = only_queues(entry, events)
        if holds and events:
            job = state.jobs[events[0].job_id or ""]
            end = self._ends.get(self._kinds.of(job))
            holds = end is not None and queue_order(job) > end and not _concerns_others(job)
        self._state = state if holds else None

    def leaves_out(self, state: ClusterState, job_id: str) -> bool:
        """Return whether the cache shows that a job is omitted for ``state``; False if it is stale."""
        return state is self._state and job_id not in self._jobs

    def _find(self, state: ClusterState, applied_by_all: int) -> None:
        present = _without_jobs_at_rest(state, applied_by_all)
        self._state = state
        self._kinds.prune(state)
        part, self._ends = _cut_queue(present, self._kinds, self._window)
        self._jobs, self._contenders = part.jobs, None
        self.queued = [job.status for job in part.jobs.values()].count(JobStatus.QUEUED)
        resting = (job.change_index for job in part.jobs.values() if job.status in _AT_REST)
        self._applied_from = applied_by_all if present is not state else 0
        self._applied_below = min(
            (index for index in resting if index > applied_by_all), default=math.inf
        )


def _line_of(job: Job, state: ClusterState, slots: list[int]) -> _Line:
    """Return a queued job's project, and whether it could ever start within the slots and its quota."""
    resources, project = job.spec.resources, state.project(job.project)
    most = max(slots, default=0) if resources.one_node else sum(slots)
    over = project is not None and exceeded(project.quota, least_of(job.spec))
    return job.project, resources.fewest <= most and not over


class _Kinds:
    """A cache that numbers classes of equivalent jobs, which are too slow to recompute in every pass."""

    def __init__(self) -> None:
        self._numbers: dict[Hashable, int] = {}
        self._by_job: dict[int, int] = {}

    def of(self, job: Job) -> int:
        if job.submit_index not in self._by_job:
            number = self._numbers.setdefault(_kind_of(job), len(self._numbers) + 1)
            self._by_job[job.submit_index] = number
        return self._by_job[job.submit_index]

    def of_all(self, jobs: list[Job]) -> list[int]:
        known = self._by_job
        return [known.get(job.submit_index) or self.of(job) for job in jobs]

    def prune(self, state: ClusterState) -> None:
        """Clear the cache if most of its jobs are gone."""
        if len(self._by_job) > 2 * len(state.jobs):
            self._numbers, self._by_job = {}, {}


def _kind_of(job: Job) -> Hashable:
    """Return a key that is equal for jobs which cannot overtake each other in a project's queue."""
    spec = job.spec
    return spec.resources, needs_of(job), spec.topology, spec.time_limit_s, spec.backfill


def _without_jobs_at_rest(state: ClusterState, applied_by_all: int) -> ClusterState:
    present = {
        job_id: job
        for job_id, job in state.jobs.items()
        if (not job.awaits and (job.change_index > applied_by_all or job.status not in _AT_REST))
        or (job.status not in TERMINAL and _concerns_others(job))
        or (job.unstored and job.is_storing)  # a job that continues it waits for its files
    }
    return replace(state, jobs=present) if len(present) < len(state.jobs) else state


def _cut_queue(
    state: ClusterState, kinds: _Kinds, window: int
) -> tuple[ClusterState, dict[int, _Order]]:
    """Apply the queue window, and return the state with a cutoff for each well-represented class of jobs.

    A job of that class that sorts after the cutoff would be left out too.
    """
    queued = [
        job for job in state.jobs.values() if job.status is JobStatus.QUEUED and not job.awaits
    ]
    if len(queued) <= window:
        return state, {}
    queued.sort(key=queue_order)
    numbers, slots = kinds.of_all(queued), [node.slots for node in state.nodes.values()]
    job_by_kind = dict(zip(numbers, queued, strict=True))
    lines = {kind: _line_of(job, state, slots) for kind, job in job_by_kind.items()}
    by_line: defaultdict[_Line, list[tuple[int, Job]]] = defaultdict(list)
    for entry in zip(numbers, queued, strict=True):
        by_line[lines[entry[0]]].append(entry)
    per_project = max(
        window // len({project for project, _ in by_line}), min(window, LEAST_PER_PROJECT)
    )
    least = min(window, LEAST_PER_KIND)
    behind: list[Job] = []
    ends: dict[int, _Order] = {}
    for line in (entries for entries in by_line.values() if len(entries) >= per_project):
        seen = Counter(kind for kind, _ in line[:per_project])
        last, room = line[per_project - 1][1], per_project
        for kind, job in line[per_project:]:
            if room and seen[kind] < least:
                seen[kind] += 1
                last, room = job, room - 1
            else:
                behind.append(job)
        ends |= {kind: queue_order(last) for kind, count in seen.items() if count >= least}
    hidden = _of_no_concern(behind)
    jobs = {key: job for key, job in state.jobs.items() if key not in hidden}
    return replace(state, jobs=jobs), ends


def _of_no_concern(jobs: list[Job]) -> set[str]:
    """Return the ids of the jobs that can be hidden without affecting others.

    Of the jobs that start from the same checkpoint, one stays visible to protect it.
    """
    keeping = {job.initial.directory: job.job_id for job in reversed(jobs) if job.initial}
    return {job.job_id for job in jobs if job.preempted is None} - {*keeping.values()}


def _concerns_others(job: Job) -> bool:
    """Return whether a job starts from another job's checkpoint or was preempted, and so affects others."""
    return job.initial is not None or job.preempted is not None


def queue_order(job: Job) -> _Order:
    """Return the sort key of a queued job: highest priority first, then submission order."""
    return (-job.spec.priority, job.submit_index, job.job_id)
