"""Prometheus metrics from replicated time accounting: time by activity, cost of failures, and queue waits."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)

from distroml.consensus.accounting.timesheets import elapsed, part_of, timesheet_of, unsettled_s
from distroml.consensus.state import ClusterState
from distroml.http.metrics.jobs import JOB_LABELS, job_labels, shown_jobs
from distroml.http.metrics.projects import ProjectJobs
from distroml.model import FailureKind, Job, JobStatus
from distroml.model.jobs.accounting.timesheets import (
    QUEUE_BUCKETS_S,
    Loss,
    ProjectTotals,
    TimePart,
    Totals,
)

LAG_S = 15.0
"""How far the counter of a job's current activity lags behind the present.

The log entry that ends the activity arrives late and is stamped by another clock. Without the lag the counter could
then fall, which Prometheus treats as a restart from zero.
"""

_NO_TIME = Totals(seconds=dict.fromkeys(TimePart, 0.0))
_NO_LOSSES = Totals(losses=dict.fromkeys(FailureKind, Loss()))
"""Zero losses for every cause, since ``increase()`` misses the first failure unless the series was 0 before.

Only projects get these zeros; jobs would need too many series.
"""
_QUEUE_BOUNDS = (*map(str, QUEUE_BUCKETS_S), "+Inf")


def timesheet_metrics(state: ClusterState, projects: ProjectJobs, now: float) -> Iterator[Metric]:
    """Yield the time and failure metrics of active jobs and of projects, as of the Unix time ``now``."""
    until, shown = now - LAG_S, shown_jobs(state)
    yield _current_parts(shown, now)
    by_job: dict[Sequence[str], Totals] = {
        job_labels(job): _NO_TIME + timesheet_of(job).totals + _settled(job, until) for job in shown
    }
    yield from _counters("job", JOB_LABELS, by_job)

    by_project: dict[Sequence[str], Totals] = {}
    for project, jobs in projects:
        ended = state.project_totals.get(project.name, ProjectTotals()).totals
        current = sum((_settled(job, until) for job in jobs if not job.terminal), Totals())
        by_project[project.name,] = _NO_TIME + _NO_LOSSES + ended + current
    yield from _counters("project", ("project",), by_project)
    yield from _queues(state, projects, now)


def node_failures(state: ClusterState) -> Metric:
    """Return a counter of the job failures that originated on each node, across all projects."""
    failures = CounterMetricFamily(
        "distroml_node_failures_total", "Job failures that originated on a node.", labels=("node",)
    )
    for name in sorted(state.nodes):
        failures.add_metric((name,), state.node_failures.get(name, 0))
    return failures


def _settled(job: Job, until: float) -> Totals:
    """Return the time of a job's current activity, without what may yet count otherwise: a counter must not fall."""
    return elapsed(job, until - unsettled_s(job, until))


def _current_parts(jobs: Sequence[Job], now: float) -> Metric:
    current = GaugeMetricFamily(
        "distroml_job_current_part_seconds",
        "Time that a job has spent in its current activity.",
        labels=(*JOB_LABELS, "part"),
    )
    for job in jobs:
        seconds = max(0.0, now - timesheet_of(job).since)
        current.add_metric((*job_labels(job), str(part_of(job))), seconds)
    return current


def _counters(
    noun: str, labels: Sequence[str], rows: Mapping[Sequence[str], Totals]
) -> Iterator[Metric]:
    spent, failures, lost_seconds, lost_steps = (
        CounterMetricFamily(f"distroml_{noun}_{name}_total", help_, labels=(*labels, by))
        for name, by, help_ in (
            ("seconds", "part", "Time spent, by activity."),
            ("failures", "cause", "Failed generations."),
            ("lost_seconds", "cause", "Time to detect failures, recover and repeat steps."),
            ("lost_steps", "cause", "Completed steps that had to be repeated."),
        )
    )
    for key, totals in rows.items():
        for part, seconds in totals.seconds.items():
            spent.add_metric((*key, part), seconds)
        for cause, loss in totals.losses.items():
            failures.add_metric((*key, cause), loss.failures)
            lost_seconds.add_metric((*key, cause), loss.seconds)
            lost_steps.add_metric((*key, cause), loss.steps)
    yield from (spent, failures, lost_seconds, lost_steps)


def _queues(state: ClusterState, projects: ProjectJobs, now: float) -> Iterator[Metric]:
    waited = HistogramMetricFamily(
        "distroml_queue_seconds", "Time in the queue before the first start.", labels=("project",)
    )
    oldest = GaugeMetricFamily(
        "distroml_oldest_queued_seconds",
        "Longest wait of any queued job; 0 if the queue is empty.",
        labels=("project",),
    )
    for project, jobs in projects:
        totals = state.project_totals.get(project.name, ProjectTotals())
        buckets = list(zip(_QUEUE_BOUNDS, accumulate(totals.queue_counts), strict=True))
        waited.add_metric((project.name,), buckets, totals.queue_sum_s)
        # More nodes would not help a job that waits for another, so it raises no alert.
        queued = (job for job in jobs if job.status is JobStatus.QUEUED and not job.awaits)
        entered = (timesheet_of(job).since for job in queued)
        oldest.add_metric((project.name,), max(0.0, now - min(entered, default=now)))
    yield from (waited, oldest)
