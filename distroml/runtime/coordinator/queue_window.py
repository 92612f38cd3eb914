"""The part of thousands of jobs that a turn of the coordinator looks at.

No I/O. The queue is strict, so of thousands of waiting jobs only the first ones can start; looking at
all of them would take longer than an election timeout. An ended job matters only while some node
has not learned of its end and may still start its workers.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict

from msgspec.structs import replace

from distroml.commands import Entry, SubmitJob
from distroml.consensus.state import ClusterState
from distroml.consensus.usage import exceeded, least_of, takes_gpus
from distroml.model import TERMINAL, Event, Job, JobStatus
from distroml.projects import Quota

WINDOW = 512
"""QUEUED jobs that are looked at; far more than can start in one turn."""
LEAST_PER_PROJECT = 4
"""The projects that have such jobs share the window, and each gets this much of it at least."""
_AT_REST = TERMINAL | {JobStatus.PAUSED}


_Line = tuple[str, bool]
"""A project, and whether the jobs could ever start."""
_Order = tuple[int, int, str]


def present_part(state: ClusterState, applied_by_all: int, window: int = WINDOW) -> ClusterState:
    """``state`` without jobs that had ended or paused by the log index ``applied_by_all`` or wait for another, and with a ``queue_window``."""
    return queue_window(_without_jobs_at_rest(state, applied_by_all), window)


def queue_window(state: ClusterState, window: int = WINDOW) -> ClusterState:
    """``state`` without the QUEUED jobs after the first ``window`` ones.

    The scheduler skips jobs that are larger than the whole cluster or their quota, so they are counted
    separately: however many are at the head of the queue, they hide no other job.
    """
    return _cut_queue(state, _Lines(state), window)[0]


def contenders(state: ClusterState) -> ClusterState:
    """``state`` without the new jobs that stand behind more jobs of their project and size than the cluster has slots.

    Whatever holds up one of those holds them up too, and not all of those can start. So no decision depends on them.
    """
    slots = sum(node.slots for node in state.nodes.values())
    new = [
        job
        for job in state.jobs.values()
        if job.status is JobStatus.QUEUED and job.generation is None and not _concerns_others(job)
    ]
    ahead: Counter[object] = Counter()
    behind = set()
    for job in sorted(new, key=_queue_order):
        spec = job.spec
        alike = (spec.project, spec.resources, takes_gpus(spec))
        ahead[alike] += 1
        if ahead[alike] > slots + 1:
            behind.add(job.job_id)
    if not behind:
        return state
    return replace(state, jobs={key: job for key, job in state.jobs.items() if key not in behind})


def only_queues(entry: Entry | None, events: tuple[Event, ...]) -> bool:
    """Whether an entry added at most one job to the queue, and changed no other job, no node and no project."""
    return entry is not None and type(entry.command) is SubmitJob and len(events) <= 1


class PresentPart:
    """Keeps a ``present_part`` for as long as it holds: finding it looks at every job, and most submits leave it as it is."""

    def __init__(self, window: int = WINDOW) -> None:
        self.queued = 0
        """How many of its jobs are QUEUED."""
        self._window = window
        self._state: ClusterState | None = None
        self._jobs: dict[str, Job] = {}
        self._contenders: dict[str, Job] | None = None
        self._lines = _Lines(ClusterState())
        self._ends: dict[_Line, _Order] = {}
        self._applied_from, self._applied_below = 0, math.inf
        """The values of ``applied_by_all`` that give the same jobs."""

    def of(self, state: ClusterState, applied_by_all: int) -> ClusterState:
        """``present_part`` of these."""
        holds = self._applied_from <= applied_by_all < self._applied_below
        if state is not self._state or not holds:
            self._find(state, applied_by_all)
        return state if self._jobs is state.jobs else replace(state, jobs=self._jobs)

    def contenders_of(self, state: ClusterState, applied_by_all: int) -> ClusterState:
        """The ``contenders`` in the present part."""
        part = self.of(state, applied_by_all)
        if self._contenders is None:
            self._contenders = contenders(part).jobs
        return part if self._contenders is part.jobs else replace(part, jobs=self._contenders)

    def applied(self, state: ClusterState, entry: Entry | None, events: tuple[Event, ...]) -> None:
        """To be called after each entry, with the state that it led to; or never."""
        holds = self._state is not None and only_queues(entry, events)
        if holds and events:
            job = state.jobs[events[0].job_id or ""]
            end = self._ends.get(self._lines.of(job))
            holds = end is not None and _queue_order(job) > end and not _concerns_others(job)
        self._state = state if holds else None

    def leaves_out(self, state: ClusterState, job_id: str) -> bool:
        """Whether it is known, without a look at all jobs, that this one is not in the present part of ``state``."""
        return state is self._state and job_id not in self._jobs

    def _find(self, state: ClusterState, applied_by_all: int) -> None:
        present = _without_jobs_at_rest(state, applied_by_all)
        self._state, self._lines = state, _Lines(state)
        part, self._ends = _cut_queue(present, self._lines, self._window)
        self._jobs, self._contenders = part.jobs, None
        self.queued = [job.status for job in part.jobs.values()].count(JobStatus.QUEUED)
        resting = (job.change_index for job in part.jobs.values() if job.status in _AT_REST)
        self._applied_from = applied_by_all if present is not state else 0
        self._applied_below = min(
            (one for one in resting if one > applied_by_all), default=math.inf
        )


class _Lines:
    """Tells in which line a QUEUED job stands."""

    def __init__(self, state: ClusterState) -> None:
        self._slots = sum(node.slots for node in state.nodes.values())
        self._largest = max((node.slots for node in state.nodes.values()), default=0)
        self._quotas = {
            name: one.quota for name, one in state.projects.items() if one.quota != Quota()
        }
        self._by_size: dict[tuple[str, int, bool, bool], _Line] = {}
        """Thousands of jobs have few sizes."""

    def of(self, job: Job) -> _Line:
        project, fewest = job.spec.project, job.spec.resources.fewest
        one_node = job.spec.resources.one_node
        size = (project, fewest, one_node, project in self._quotas and takes_gpus(job.spec))
        if size not in self._by_size:
            over = exceeded(self._quotas.get(project, Quota()), least_of(job.spec))
            most = self._largest if one_node else self._slots
            self._by_size[size] = (project, fewest <= most and not over)
        return self._by_size[size]


def _without_jobs_at_rest(state: ClusterState, applied_by_all: int) -> ClusterState:
    present = {
        job_id: job
        for job_id, job in state.jobs.items()
        if (not job.awaits and (job.change_index > applied_by_all or job.status not in _AT_REST))
        or (job.status not in TERMINAL and _concerns_others(job))
    }
    return replace(state, jobs=present) if len(present) < len(state.jobs) else state


def _cut_queue(
    state: ClusterState, lines: _Lines, window: int
) -> tuple[ClusterState, dict[_Line, _Order]]:
    """``queue_window``, and the last place in it of each line that fills its share."""
    queued = [
        job for job in state.jobs.values() if job.status is JobStatus.QUEUED and not job.awaits
    ]
    if len(queued) <= window:
        return state, {}
    queued.sort(key=_queue_order)
    by_line: defaultdict[_Line, list[Job]] = defaultdict(list)
    for job in queued:
        by_line[lines.of(job)].append(job)
    each = max(window // len({project for project, _ in by_line}), min(window, LEAST_PER_PROJECT))
    behind = {
        job.job_id for line in by_line.values() for job in line[each:] if not _concerns_others(job)
    }
    ends = {
        name: _queue_order(line[each - 1]) for name, line in by_line.items() if len(line) >= each
    }
    jobs = {key: job for key, job in state.jobs.items() if key not in behind}
    return replace(state, jobs=jobs), ends


def _concerns_others(job: Job) -> bool:
    """Whether it keeps another job's checkpoint from being retired, or says who is to have its slots."""
    return job.initial is not None or job.preempted is not None


def _queue_order(job: Job) -> _Order:
    return (-job.spec.priority, job.submit_index, job.job_id)
