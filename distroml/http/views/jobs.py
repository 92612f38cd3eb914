"""API representations of jobs, built from the replicated state and the workers' reports.

Progress and workers come from the reports of the current generation. Without reports (while queued or between
generations), progress comes from the newest committed checkpoint. A finished job shows nothing that only its processes
knew, so it looks the same after all nodes restart. Times are RFC 3339 strings in UTC with milliseconds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Annotated, TypedDict

from msgspec import Meta, Struct, structs

from distroml.common.step_ranges import Ranges, merged
from distroml.http.services import ObservedNode
from distroml.http.views import positions
from distroml.http.views.layouts import LayoutView, layout_view
from distroml.http.views.pins import PinView, pin_views
from distroml.http.views.positions import Facts
from distroml.model import ASSIGNED, WAITING, WITHOUT_SLOTS, Generation, Job, JobStatus, levels
from distroml.model.jobs.evidence.replicas import Checked
from distroml.model.jobs.evidence.series import checked_of
from distroml.model.jobs.incidents import FailureKind
from distroml.model.jobs.job import refuses_nondeterminism
from distroml.model.jobs.saved import UnstoredKind
from distroml.model.layout.protection import Protection, protection_of
from distroml.model.layout.script_facts import SpareFact
from distroml.model.reports import Standby, StepTiming, WorkerFact, comparisons_of, first_not_finite
from distroml.runtime.history.newest import Newest
from distroml.spec import JobSpec, tracking
from distroml.spec.health import given_skips

NotFiniteStep = Annotated[
    int | None,
    Meta(
        description="first step at which the loss, or else a script's weights, were NaN or infinite"
    ),
]
Timestamp = Annotated[
    str, Meta(description="RFC 3339, UTC, milliseconds", examples=["2026-01-31T12:00:00.250Z"])
]
PENDING = "PENDING"
OUTCOME_MEANING = "final outcome: COMPLETED, FAILED, CANCELLED, or STOPPED after a stop request (the status is then CANCELLED); null while the job is active"

Metrics = Mapping[str, float | None]
"""Metric values by name. NaN and infinities are serialized as null."""
NotFinite = Annotated[
    dict[str, str],
    Meta(
        description="values of metrics that are null because JSON cannot represent them: NaN, Infinity or -Infinity"
    ),
]

Pid = Annotated[
    int | None,
    Meta(
        description="id of the training process; in a script job, the script's, or null while it is not running"
    ),
]
WorkerPid = Annotated[
    int | None,
    Meta(description="id of the process that launches the script; equal to pid in other jobs"),
]


class WorkerView(Struct, frozen=True, kw_only=True):
    """One rank of the current generation."""

    rank: int
    node: str
    pid: Pid
    phase: Annotated[
        str, Meta(description="a WorkerPhase, or PENDING: assigned and not yet reported")
    ]
    step: Annotated[int, Meta(description="steps completed, earlier generations included")]
    worker: Annotated[
        int | None,
        Meta(description="id of the worker process on its node, stable across generations"),
    ] = None
    timing: Annotated[
        StepTiming | None,
        Meta(description="breakdown of step time; null until the worker has trained"),
    ] = None
    worker_pid: WorkerPid = None
    standby: Annotated[
        Standby | None,
        Meta(description="standby process that can take over from the script; null if none"),
    ] = None
    data_waiting_s: Annotated[
        float, Meta(description="duration of the current wait for a registered dataset")
    ] = 0.0
    data_problem: Annotated[
        str,
        Meta(
            description="why the awaited dataset's store is unavailable; empty if it is only slow"
        ),
    ] = ""
    gpu: Annotated[str | None, Meta(description="UUID of the worker's GPU; null without one")] = (
        None
    )


class GenerationView(Struct, frozen=True, kw_only=True):
    """A generation: one fixed set of ranks of a run. Every failure or resize starts a new generation."""

    number: int
    reason: str
    formed_at: Timestamp
    running_at: Timestamp | None
    resume_step: int
    checkpoint_step: Annotated[
        int | None,
        Meta(
            description="step of the checkpoint to load if no rank has state; null: start from scratch"
        ),
    ]
    world_size: Annotated[int, Meta(description="number of ranks")] = 0
    nodes: Annotated[int, Meta(description="number of nodes with ranks")] = 0
    planned: Annotated[
        bool,
        Meta(description="true for a planned change at a step boundary, rather than a recovery"),
    ] = False
    joining: Annotated[
        list[int], Meta(description="ranks that were not in the previous generation")
    ] = []
    spares: Annotated[
        list[str], Meta(description="nodes that host the generation's spare workers")
    ] = []


VerifiedStep = Annotated[
    int | None,
    Meta(
        description="step of the checkpoint to roll back to if a recomputed step differs; null if none yet"
    ),
]


class CheckpointSummary(Struct, frozen=True, kw_only=True):
    """A summary of a job's committed checkpoints."""

    count: int
    newest_step: int | None
    newest_finite: Annotated[
        bool | None,
        Meta(
            description="whether the newest checkpoint is free of NaN and infinity; null if unknown"
        ),
    ] = None
    verified_step: VerifiedStep = None


class PlatformView(Struct, frozen=True, kw_only=True):
    """A hardware and software platform that some ranks of a run used, with the range of steps computed on it."""

    processor: str
    instructions: Annotated[str, Meta(description="the vector instructions that torch used")]
    gpu: Annotated[str, Meta(description="GPU model; empty without a GPU")]
    torch: str
    threads: int
    rounding: Annotated[
        str, Meta(description="fingerprint shared by platforms that round identically")
    ]
    first_step: Annotated[int, Meta(description="first step computed on this platform")]
    last_step: int


class ResultView(Struct, frozen=True, omit_defaults=True, kw_only=True):
    """The result of a finished run: its final step, metrics, checkpoint and digests."""

    state_digest: Annotated[
        str,
        Meta(
            description="SHA-256 over the final model and optimizer tensors in name order; empty for scripts"
        ),
    ]
    sample_digest: Annotated[
        str,
        Meta(
            description="rolling SHA-256 over the sample ids that each step consumed; empty for scripts"
        ),
    ]
    step: int
    epoch: int
    metrics: Metrics
    not_finite: NotFinite = {}
    checkpoint_step: int | None
    duration_s: float
    platforms: Annotated[
        list[PlatformView],
        Meta(description="platforms that the bitwise result depends on; absent for scripts"),
    ] = []
    not_finite_step: NotFiniteStep = None
    skipped_steps: Annotated[
        list[list[int]],
        Meta(
            description="[first, last] ranges of steps whose batches were skipped, in the format of health.skip_steps"
        ),
    ] = []
    deterministic_kernels: Annotated[
        bool | None,
        Meta(
            description="whether the GPUs ran only deterministic kernels, so that failures did not change the result; absent for scripts and without GPUs"
        ),
    ] = None


class TrackerView(Struct, frozen=True, kw_only=True):
    """The progress of exporting a job to an experiment tracker, such as MLflow."""

    status: tracking.TrackerStatus
    link: Annotated[
        str | None, Meta(description="URL of the tracker's run; null until it is created")
    ]
    step: Annotated[int | None, Meta(description="highest step that the tracker has confirmed")]
    incomplete: Annotated[
        bool, Meta(description="whether metrics were lost before they could be sent")
    ]
    last_error: Annotated[
        str | None, Meta(description="most recent error; not cleared when the tracker recovers")
    ]
    last_error_at: Annotated[Timestamp | None, Meta(description="when last_error first occurred")]


class UnstoredView(Struct, frozen=True, kw_only=True):
    """Output of a job, either files or a checkpoint, that is not durably stored."""

    node: Annotated[
        str | None, Meta(description="node that holds the files; null for a checkpoint")
    ]
    kind: Annotated[str, Meta(description=f"{', '.join(UnstoredKind)}; more may be added")]
    message: Annotated[
        str, Meta(description="human-readable description of what is missing and why")
    ]
    since: Timestamp


class JobView(Struct, frozen=True, kw_only=True):
    """A job with its specification and the current state of its run."""

    job_id: str
    run_id: str
    name: str
    project: str
    submitted_by: Annotated[
        str, Meta(description="submitter's name; empty if the cluster had no accounts")
    ]
    tags: Annotated[
        dict[str, str],
        Meta(description="current tags; spec has the tags at submission"),
    ]
    notes: str
    group: str
    world_size: Annotated[int, Meta(description="number of workers requested")]
    status: JobStatus
    outcome: Annotated[str | None, Meta(description=OUTCOME_MEANING)]
    reason: Annotated[
        str,
        Meta(
            description="human-readable reason for the status, including what the job is waiting for"
        ),
    ]
    generation: Annotated[int, Meta(description="generation number; 0 before the first is formed")]
    restarts: int
    step: Annotated[int, Meta(description="steps completed")]
    total_steps: Annotated[
        int | None,
        Meta(
            description="total steps; null until the workers report it, and for data of unknown length"
        ),
    ]
    epoch: int
    eta_s: Annotated[
        float | None, Meta(description="estimated seconds remaining, at this generation's rate")
    ]
    created_at: Timestamp
    changed_at: Timestamp
    started_at: Timestamp | None
    finished_at: Timestamp | None
    stop_requested: bool
    pause_requested: bool
    workers: list[WorkerView]
    spares: Annotated[
        list[SpareFact], Meta(description="the ranks for which each spare of a script prepares")
    ] = []
    current_generation: GenerationView | None
    checkpoints: CheckpointSummary
    incidents: Annotated[int, Meta(description="number of failures and anomalies so far")]
    anomalies: Annotated[
        dict[FailureKind, int], Meta(description="number of detected anomalies by kind")
    ] = {}
    metrics: Annotated[Metrics, Meta(description="newest value of each metric")]
    not_finite: NotFinite = {}
    not_finite_step: NotFiniteStep = None
    skipped_steps: Annotated[
        list[list[int]],
        Meta(
            description="[first, last] ranges of steps whose batches are skipped, by request or after spikes"
        ),
    ] = []
    audits_all: Annotated[
        bool,
        Meta(
            description="whether every step is recomputed because the job has to use a faulty host"
        ),
    ] = False
    protection: Annotated[
        Protection | None,
        Meta(
            description="what a failure would cost now; null without ranks, or while that is not known"
        ),
    ] = None
    checked: Annotated[
        Checked | None,
        Meta(
            description="what the newest comparison of a script's ranks has found in order; null if nothing, and after a failure"
        ),
    ] = None
    result: ResultView | None
    trackers: dict[str, TrackerView] = {}
    trace_id: Annotated[
        str | None, Meta(description="id of the job's OpenTelemetry trace; null if it has none")
    ] = None
    layout: Annotated[
        LayoutView | None,
        Meta(description="parallel layout; null for data_parallel without compression"),
    ] = None
    datasets: Annotated[
        list[PinView], Meta(description="registered datasets that the job trains on")
    ] = []
    has_files: Annotated[
        bool, Meta(description="whether the cluster has stored a script's files as this job's own")
    ] = False
    unstored: Annotated[
        list[UnstoredView],
        Meta(
            description="files or checkpoints that could not be stored; empty if everything is stored"
        ),
    ] = []
    arithmetic: Annotated[
        int | None,
        Meta(
            description="version of the arithmetic of an adapter's steps; null before the job starts, and for scripts"
        ),
    ] = None
    spec: JobSpec


class Overall(TypedDict):
    """The fields of a ``JobView`` that sum up the reports of all ranks."""

    step: int
    total_steps: int | None
    epoch: int
    eta_s: float | None
    not_finite_step: int | None
    protection: Protection | None
    checked: Checked | None


class Progress(Overall):
    """The fields of a ``JobView`` that change with reports and metrics."""

    workers: list[WorkerView]
    spares: list[SpareFact]
    metrics: Metrics
    not_finite: dict[str, str]


class JobList(Struct, frozen=True):
    """A page of jobs, newest first."""

    jobs: list[JobView]
    next_cursor: Annotated[
        str | None, Meta(description="cursor of the next page; null on the last")
    ]


def timestamp(at: float) -> str:
    """Format a Unix time as RFC 3339 in UTC with milliseconds."""
    text = datetime.fromtimestamp(at, UTC).isoformat(timespec="milliseconds")
    return text.replace("+00:00", "Z")


def facts_of(observed: Mapping[str, ObservedNode]) -> Facts:
    """Index the workers in all nodes' reports by job id, generation, rank and node. A spare counts as its first rank."""
    return {
        (fact.job_id, fact.generation, (fact.spare or fact).rank, name): fact
        for name, node in observed.items()
        for fact in node.report.workers
    }


def skipped_steps(job: Job) -> Ranges:
    """Return the ranges of steps that a job skips, as set in its specification or after anomalies."""
    return merged((*given_skips(job.spec), *job.health.run.skips))


def audits_everything(job: Job) -> bool:
    """Return whether the job currently audits every step because it runs on a faulty host."""
    health = (
        job.training_generation.health
        if job.training_generation and job.status in ASSIGNED
        else None
    )
    return health is not None and health.audits_all


def job_view(
    job: Job,
    facts: Facts,
    newest: Newest,
    now: float,
    waiting: Callable[[], Mapping[str, str]] = dict,
    level: int = levels.NEWEST,
) -> JobView:
    """Build the API representation of a job.

    Args:
        facts: the workers' reports, from ``facts_of``.
        newest: the job's latest metrics from the history.
        now: the current Unix time.
        waiting: returns the reasons of waiting jobs, by id; called only if this job is waiting.
        level: the cluster's feature level.
    """
    checkpoint, labels, span = job.newest_checkpoint(), job.labels, job.span_context
    created_at = timestamp(job.created_at)
    return JobView(
        job_id=job.job_id,
        run_id=job.run_id,
        name=job.name,
        project=job.project,
        submitted_by=job.submitted_by,
        tags=labels.tags,
        notes=labels.notes,
        group=labels.group,
        world_size=job.spec.resources.workers,
        status=job.status,
        outcome=job.outcome,
        reason=_reason(job, waiting),
        generation=job.generation_number,
        restarts=job.restarts,
        created_at=created_at,
        changed_at=created_at if job.changed_at == job.created_at else timestamp(job.changed_at),
        started_at=timestamp_or_none(job.started_at),
        finished_at=timestamp_or_none(job.finished_at),
        stop_requested=job.stop_requested,
        pause_requested=job.pause_requested and not job.terminal,
        current_generation=_generation_view(job.generation),
        checkpoints=CheckpointSummary(
            count=len(job.checkpoints),
            newest_step=checkpoint.step if checkpoint else None,
            newest_finite=checkpoint.finite if checkpoint else None,
            verified_step=verified_step(job),
        ),
        incidents=job.incident_count,
        anomalies=job.health.counts,
        skipped_steps=[list(pair) for pair in skipped_steps(job)],
        audits_all=audits_everything(job),
        result=_result_view(job),
        trackers={name: _tracker_view(progress) for name, progress in job.trackers.items()},
        trace_id=span.hex_ids["trace_id"] if span and span.sampled else None,
        layout=layout_view(job),
        datasets=pin_views(job),
        has_files=job.folder is not None,
        unstored=[
            UnstoredView(
                node=output.node or None,
                kind=output.kind.value,
                message=output.text,
                since=timestamp(output.since),
            )
            for output in job.unstored
        ],
        arithmetic=None if job.started_at is None or job.spec.script else job.arithmetic,
        spec=job.spec,
        **progress_of(job, facts, newest, now, level),
    )


def _spares_of(job: Job, facts: Facts) -> list[SpareFact]:
    if (generation := job.generation) is None or job.terminal or job.spec.script is None:
        return []
    nodes = {spare.node for spare in generation.spares}
    found = {
        (node, rank): fact.spare
        for (job_id, number, rank, node), fact in (facts.items() if nodes else ())
        if (job_id, number) == (job.job_id, 0)
        and node in nodes
        and fact.spare
        and fact.ended_at is None
    }
    return [found[place] for place in sorted(found)]


def verified_step(job: Job) -> int | None:
    """Return the step of the job's last verified checkpoint, to which a failed audit would roll back."""
    verified = job.verified_checkpoint()
    return verified.step if verified else None


def progress_of(job: Job, facts: Facts, newest: Newest, now: float, level: int) -> Progress:
    """Compute the fields of a ``JobView`` that depend on reports and metrics. ``job_view`` explains the arguments."""
    job_facts = positions.facts_of_job(job, facts)
    position = (
        positions.at_end(job, newest, level) if job.terminal else positions.present(job, job_facts)
    )
    metrics = with_result(job, newest.values)
    return {
        **overall_of(job, job_facts, position, now),
        "workers": _workers(job, facts),
        "spares": _spares_of(job, facts),
        "metrics": metrics,
        "not_finite": not_finite(metrics),
    }


def overall_of(
    job: Job, job_facts: list[WorkerFact], position: tuple[int, int], now: float
) -> Overall:
    """Sum up the reports of a job's ranks. ``position`` has its step and epoch."""
    step, epoch = position
    total = job.total_steps or next((f.total_steps for f in job_facts if f.total_steps), None)
    return {
        "step": step,
        "total_steps": total,
        "epoch": epoch,
        "eta_s": positions.eta_s(job, job_facts, step, total, now),
        "not_finite_step": job.not_finite_step
        or (None if job.terminal else first_not_finite(job_facts)),
        "protection": protection_of(job, job_facts),
        "checked": job.result.checked if job.result else checked_of(*comparisons_of(job_facts)),
    }


def with_result(job: Job, metrics: Mapping[str, float]) -> dict[str, float]:
    """Merge a job's latest metrics with those of its result, which take precedence."""
    return {**metrics, **(job.result.metrics if job.result else {})}


def not_finite(metrics: Mapping[str, float]) -> dict[str, str]:
    """Map each non-finite metric to "NaN", "Infinity" or "-Infinity", since JSON shows its value as null."""
    return {
        name: "NaN" if math.isnan(value) else "Infinity" if value > 0 else "-Infinity"
        for name, value in metrics.items()
        if not math.isfinite(value)
    }


def step_of(job: Job, facts: Facts) -> int:
    """Return the number of steps that an active job has completed, as shown in ``JobView.step``."""
    return positions.present(job, positions.facts_of_job(job, facts))[0]


def pid_of(job: Job | None, fact: WorkerFact) -> int | None:
    """Return the pid to show for a rank: the script's in a script job, otherwise the worker's."""
    return fact.program_pid if job is not None and job.spec.script else fact.pid


def _reason(job: Job, waiting: Callable[[], Mapping[str, str]]) -> str:
    is_in_line = job.status in WAITING and not job.awaits
    waits_for = waiting().get(job.job_id) if is_in_line else None
    reason = f"{job.reason}; {job.unstored_text}" if job.unstored else job.reason
    return f"{reason}; {waits_for}" if waits_for else reason


def _workers(job: Job, facts: Facts) -> list[WorkerView]:
    generation = job.training_generation
    if generation is None or job.terminal or job.ending or job.status in WITHOUT_SLOTS:
        return []
    views = []
    for member in generation.members:
        fact = positions.fact_of(job, member, facts)
        views.append(
            WorkerView(
                rank=member.rank,
                node=member.node,
                pid=pid_of(job, fact) if fact else None,
                phase=fact.phase.value if fact else PENDING,
                step=fact.step if fact else generation.resume_step,
                worker=fact.worker if fact else None,
                timing=fact.timing if fact else None,
                worker_pid=fact.pid if fact else None,
                standby=fact.standby if fact else None,
                data_waiting_s=fact.data_waiting_s if fact else 0.0,
                data_problem=fact.data_problem if fact else "",
                gpu=generation.gpu_of(member) or (fact.gpu if fact else "") or None,
            )
        )
    return views


def _generation_view(generation: Generation | None) -> GenerationView | None:
    if generation is None:
        return None
    return GenerationView(
        number=generation.number,
        reason=generation.reason,
        formed_at=timestamp(generation.formed_at),
        running_at=timestamp_or_none(generation.running_at),
        resume_step=generation.resume_step,
        checkpoint_step=generation.checkpoint_step,
        world_size=len(generation.members),
        nodes=len({member.node for member in generation.members}),
        planned=generation.planned,
        joining=list(generation.joining),
        spares=[spare.node for spare in generation.spares],
    )


def _result_view(job: Job) -> ResultView | None:
    result = job.result
    if result is None:
        return None
    has_gpus = job.spec.script is None and job.spec.backend == "nccl"
    return ResultView(
        state_digest=result.state_digest,
        sample_digest=result.sample_digest,
        step=result.step,
        epoch=result.epoch,
        metrics=result.metrics,
        not_finite=not_finite(result.metrics),
        checkpoint_step=result.checkpoint_step,
        duration_s=result.duration_s,
        platforms=[
            PlatformView(
                **structs.asdict(use.platform),
                first_step=use.first_step,
                last_step=use.last_step or result.step,
            )
            for use in result.platforms
        ],
        not_finite_step=result.not_finite_step,
        skipped_steps=[list(pair) for pair in result.skipped_steps],
        deterministic_kernels=refuses_nondeterminism(job.spec, job.arithmetic)
        if has_gpus
        else None,
    )


def _tracker_view(progress: tracking.Progress) -> TrackerView:
    return TrackerView(
        status=progress.status,
        link=progress.link or None,
        step=progress.step,
        incomplete=progress.incomplete,
        last_error=progress.error or None,
        last_error_at=timestamp_or_none(progress.error_at),
    )


def timestamp_or_none(at: float | None) -> str | None:
    """Format an optional Unix time as RFC 3339, passing None through."""
    return None if at is None else timestamp(at)
