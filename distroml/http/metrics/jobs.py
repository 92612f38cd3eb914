"""Prometheus metrics of active jobs and their ranks: progress, step timing and checkpoints."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice, zip_longest

from prometheus_client.core import GaugeMetricFamily, Metric

from distroml.consensus.state import ClusterState
from distroml.http.services import Services
from distroml.http.views import jobs as views
from distroml.model import ASSIGNED, WITHOUT_SLOTS, Job
from distroml.model.reports import StepTiming
from distroml.runtime.history.newest import Newest

MAX_JOBS = 256
"""The maximum number of active jobs that get their own series."""
MAX_RANKS = 1024
"""The maximum number of ranks, across all active jobs, that get their own series."""
JOB_LABELS = ("project", "job_id", "name")
_PROGRESS_LABELS = ("job", "job_id", "name")
"""The labels of progress metrics. ``job_id`` repeats ``job``, which collides with Prometheus's own ``job`` label."""
_JOB_METRICS = ("loss", "throughput", "accuracy", "data_wait")
_STEP_PARTS = ("step", "data", "compute", "communication", "idle")


def shown_jobs(state: ClusterState) -> list[Job]:
    """Select up to ``MAX_JOBS`` active jobs that get their own series.

    Jobs are taken round-robin from the projects. Within a project, jobs that hold slots come first, then the oldest.
    """
    by_project: defaultdict[str, list[Job]] = defaultdict(list)
    for job in sorted(state.active_jobs(), key=lambda job: job.status in WITHOUT_SLOTS):
        by_project[job.project].append(job)
    round_robin = (job for turn in zip_longest(*by_project.values()) for job in turn if job)
    return list(islice(round_robin, MAX_JOBS))


def job_labels(job: Job) -> tuple[str, str, str]:
    """Return a job's values for ``JOB_LABELS``."""
    return job.project, job.job_id, job.name


def job_metrics(
    services: Services, jobs: Sequence[Job], newest: Sequence[Newest]
) -> Iterator[Metric]:
    """Yield job counts, and the progress of ``jobs``, whose latest training metrics are in ``newest``."""
    state = services.state()
    by_status = GaugeMetricFamily("distroml_jobs", "Jobs by status.", labels=("status",))
    for status, count in state.counts().items():
        by_status.add_metric((status.value,), float(count))
    yield by_status
    yield GaugeMetricFamily(
        "distroml_jobs_stored",
        "Stored jobs, including finished ones.",
        value=float(len(state.jobs)),
    )
    yield from _progress(services, zip(jobs, newest, strict=True))
    yield from _saves(jobs)
    yield _workers(services, jobs)


def _saves(jobs: Sequence[Job]) -> Iterator[Metric]:
    step, saved_at, files_at = (
        GaugeMetricFamily(f"distroml_job_{name}", help_, labels=JOB_LABELS)
        for name, help_ in (
            ("checkpoint_step", "Step of the newest checkpoint."),
            ("checkpoint_timestamp_seconds", "When the newest checkpoint was committed."),
            ("files_timestamp_seconds", "When a change to a script's files was last committed."),
        )
    )
    for job in jobs:
        if newest := job.newest_checkpoint():
            step.add_metric(job_labels(job), newest.step)
            saved_at.add_metric(job_labels(job), newest.committed_at)
        if job.folder and job.folder.committed_at is not None:
            files_at.add_metric(job_labels(job), job.folder.committed_at)
    yield from (step, saved_at, files_at)


def _workers(services: Services, jobs: Sequence[Job]) -> Metric:
    info = GaugeMetricFamily(
        "distroml_worker_info",
        "The node of a rank, and the UUID of its GPU.",
        labels=(*JOB_LABELS, "rank", "node", "gpu"),
    )
    gpus = {
        (fact.job_id, fact.generation, fact.rank): fact.gpu
        for node in services.observed().values()
        for fact in node.report.workers
    }
    ranks = (
        (job, job.training_generation, member)
        for job in jobs
        if job.status in ASSIGNED and job.training_generation
        for member in job.training_generation.members
    )
    for job, generation, member in islice(ranks, MAX_RANKS):
        gpu = generation.gpu_of(member) or gpus.get(
            (job.job_id, generation.number, member.rank), ""
        )
        info.add_metric((*job_labels(job), str(member.rank), member.node, gpu), 1.0)
    return info


def _progress(services: Services, jobs: Iterable[tuple[Job, Newest]]) -> Iterator[Metric]:
    position = {
        name: GaugeMetricFamily(f"distroml_job_{name}", help_, labels=_PROGRESS_LABELS)
        for name, help_ in (
            ("step", "Steps completed."),
            ("total_steps", "Steps in total."),
            ("generation", "Current generation."),
            ("restarts", "Failed generations."),
            ("workers", "Ranks that are reporting."),
        )
    }
    measured = {
        name: GaugeMetricFamily(f"distroml_job_{name}", f"Newest {name}.", labels=_PROGRESS_LABELS)
        for name in _JOB_METRICS
    }
    timed: list[tuple[tuple[str, ...], StepTiming]] = []
    waiting = GaugeMetricFamily(
        "distroml_job_data_waiting_seconds",
        "Longest current wait of any rank for a registered dataset.",
        labels=_PROGRESS_LABELS,
    )
    facts = views.facts_of(services.observed())
    for job, newest in jobs:
        key = (job.job_id, job.job_id, job.name)
        view = views.job_view(job, facts, newest, 0.0)
        reporting = sum(worker.phase != views.PENDING for worker in view.workers)
        position["step"].add_metric(key, float(view.step))
        if view.total_steps is not None:
            position["total_steps"].add_metric(key, float(view.total_steps))
        position["generation"].add_metric(key, float(view.generation))
        position["restarts"].add_metric(key, float(view.restarts))
        position["workers"].add_metric(key, float(reporting))
        waiting.add_metric(
            key, max((worker.data_waiting_s for worker in view.workers), default=0.0)
        )
        for name, family in measured.items():
            if name in newest.values:
                family.add_metric(key, newest.values[name])
        timed += [
            ((*key, str(worker.rank)), worker.timing) for worker in view.workers if worker.timing
        ]
    yield from (*position.values(), *measured.values(), waiting)
    yield from _steps_of_ranks(timed[:MAX_RANKS])


def _steps_of_ranks(timed: Sequence[tuple[tuple[str, ...], StepTiming]]) -> Iterator[Metric]:
    labels = (*_PROGRESS_LABELS, "rank")
    step_time = GaugeMetricFamily(
        "distroml_worker_step_seconds",
        "Moving average of step duration and its parts. A straggler has the least idle time.",
        labels=(*labels, "part"),
    )
    sent, uncompressed = (
        GaugeMetricFamily(f"distroml_worker_step_{name}_bytes", help_, labels=labels)
        for name, help_ in (
            ("sent", "Mean bytes that a rank sends per step, including copies for recovery."),
            ("uncompressed", "Mean bytes that a rank would send per step without compression."),
        )
    )
    for key, timing in timed:
        for part in _STEP_PARTS:
            step_time.add_metric((*key, part), getattr(timing, f"{part}_s"))
        if timing.data_wait_s is not None:
            step_time.add_metric((*key, "data_wait"), timing.data_wait_s)
        if timing.bytes_sent is not None and timing.bytes_uncompressed is not None:
            sent.add_metric(key, timing.bytes_sent)
            uncompressed.add_metric(key, timing.bytes_uncompressed)
    yield from (step_time, sent, uncompressed)
