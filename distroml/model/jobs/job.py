"""The replicated record of a job and its run."""

from __future__ import annotations

from msgspec import Struct

from distroml.model.datasets.dataset import DatasetVersion, PathPin, PinnedDataset
from distroml.model.jobs.accounting.timelines import Timeline
from distroml.model.jobs.accounting.timesheets import Timesheet
from distroml.model.jobs.evidence.replicas import Checked
from distroml.model.jobs.generations import Generation
from distroml.model.jobs.health import JobHealth, last_verified
from distroml.model.jobs.incidents import Attempt, Culprit, Incident
from distroml.model.jobs.saved import Checkpoint, CheckpointStatus, KeptFolder, Unstored
from distroml.model.jobs.statuses import LIMITABLE, STOPPED, TERMINAL, JobStatus
from distroml.model.jobs.traces import SpanContext, parse_traceparent
from distroml.model.nodes.platforms import PlatformUse
from distroml.spec import JobSpec
from distroml.spec.health import audit_interval
from distroml.spec.labels import Labels
from distroml.spec.tracking import Progress

ENDURANCE_S = 300.0
"""The running time after which a script that reports no resume step is considered to have made progress."""
MAX_ENDURED_RESTARTS = 50
"""The number of restarts after which running time alone no longer counts as progress.

The script may be failing at the same point each time.
"""
FIRST_ARITHMETIC, NEWEST_ARITHMETIC = 1, 4
"""Versions of how the runtime computes an adapter's steps."""
DETERMINISTIC_ARITHMETIC = 3
"""The first version of the arithmetic in which GPUs reject nondeterministic kernels."""
_HEALTHY = JobHealth()


def refuses_nondeterminism(spec: JobSpec, arithmetic: int) -> bool:
    """Return whether the job makes torch reject nondeterministic kernels."""
    is_wanted = spec.backend == "nccl" and spec.resources.deterministic_kernels
    return is_wanted and arithmetic >= DETERMINISTIC_ARITHMETIC


class Result(Struct, frozen=True, gc=False, kw_only=True):
    """The final step, metrics and digests of a finished run."""

    state_digest: str
    """SHA-256 over the final model and optimizer tensors in name order."""
    sample_digest: str = ""
    """Rolling SHA-256 over the ids of the samples that the steps consumed."""
    step: int
    epoch: int
    metrics: dict[str, float]
    checkpoint_step: int | None = None
    duration_s: float = 0.0
    platforms: tuple[PlatformUse, ...] = ()
    """The platforms on which the run's steps were computed."""
    not_finite_step: int | None = None
    """The first step whose loss was NaN or infinite."""
    skipped_steps: tuple[tuple[int, int], ...] = ()
    """Inclusive ranges of steps whose batches were skipped."""
    checked: Checked | None = None
    """What the last comparison of a script's ranks has found in order."""


class Ending(Struct, frozen=True, gc=False, kw_only=True):
    """The pending completion of a job whose scripts have succeeded. It takes effect once their files are stored."""

    reason: str
    result: Result | None
    at: float


class Preemption(Struct, frozen=True, gc=False, kw_only=True):
    """The reason why a run must return to the queue."""

    reason: str
    waiter: tuple[str, int] | None = None
    """The job that gets the slots, and its generation number until then. Never shown, since it may be in another
    project.
    """


class Release(Struct, frozen=True, gc=False, kw_only=True):
    """The last time that a run gave up its slots because it was paused or preempted."""

    generation: int
    index: int
    """The log index of the release."""
    step: int
    ran_s: float
    """The run's total running time until the release, excluding earlier pauses."""
    resumed_at: float | None = None
    """When the run got slots again."""


class ImagePin(Struct, frozen=True, gc=False, kw_only=True):
    """The container image that a job's first node found under the name in its specification."""

    image_id: str
    """The hash of its configuration, which is the same however the image came to a node."""
    digest: str
    """The hash of its manifest, by which other nodes can pull it after its tag has moved."""
    node: str


class Job(Struct, frozen=True, gc=False, kw_only=True):
    """The replicated record of a submitted job and its run."""

    job_id: str
    run_id: str
    spec: JobSpec
    status: JobStatus
    reason: str
    created_at: float
    changed_at: float
    submit_index: int
    """Log index of the submission: the order of the queue among equal priorities."""
    change_index: int
    started_at: float | None = None
    finished_at: float | None = None
    generation: Generation | None = None
    """The newest generation."""
    outgoing: Generation | None = None
    """During a planned change, the previous generation, which trains until the newest one takes over."""
    restarts: int = 0
    strikes: int = 0
    """Failures since the run last made progress. ``max_restarts`` limits them."""
    first_strike: str = ""
    """A description of the first failure counted in ``strikes``."""
    highest_step: int = 0
    """The highest number of completed steps at which a generation failed."""
    backoff_s: float = 0.0
    """How long to wait, from the failure, before the next generation is formed; 0: not at all."""
    total_steps: int | None = None
    checkpoints: tuple[Checkpoint, ...] = ()
    incidents: tuple[Incident, ...] = ()
    """The incidents that ended a generation; see also ``all_incidents``."""
    result: Result | None = None
    stop_requested: bool = False
    stopped: bool = False
    """Whether the stop request ended the job, rather than a later cancellation."""
    limited: bool = False
    """Whether the time limit has passed, so that the ranks save their state at the next step boundary and exit."""
    initial: Checkpoint | None = None
    """The checkpoint that ``spec.init_from`` resolved to at submission. It is retained until the job has finished."""
    save_request: int = 0
    """The number of checkpoint requests so far."""
    saved_request: int = 0
    """The number of the newest checkpoint request that a committed checkpoint has satisfied."""
    committed_step: int = -1
    """Step of the checkpoint that was committed last, even if it is gone; -1: there was none."""
    committed_generation: int = 0
    """The generation of ``committed_step``. Files below that step from it or an earlier generation may have
    been deleted."""
    removed: tuple[str, ...] = ()
    """The directories of checkpoints that were removed on request. Their files are deleted as soon as possible."""
    imported: bool = False
    """Whether the job was imported from checkpoints in a store, and never ran in this cluster."""
    size_bytes: int = 0
    """The size of this record in a Raft snapshot, or 0 until the job has finished."""
    folder: KeptFolder | None = None
    """The stored working directory of a script job."""
    submitted_by: str = ""
    """Name of the caller; empty where the cluster had no accounts."""
    relabelled: Labels | None = None
    """The labels that replace the specification's tags, notes and group, or None if they are unchanged."""
    code_bytes: int = 0
    """Size of the code that its specification names."""
    pause_requested: bool = False
    """Whether the job is PAUSED, or will be once its state is saved."""
    preempted: Preemption | None = None
    """The job's preemption, retained until the job leaves the queue again."""
    release: Release | None = None
    timesheet: Timesheet | None = None
    """The job's time accounting, or None before its first change."""
    traceparent: str = ""
    """The span of the request that submitted it; empty if that was not traced."""
    trackers: dict[str, Progress] = {}
    """The export progress of each experiment tracker in the specification."""
    datasets: tuple[PinnedDataset, ...] = ()
    """The dataset versions that ``spec.dataset`` resolved to at submission."""
    awaits: bool = False
    """Whether the job named by ``spec.after`` has yet to complete. Until then this job does not compete for slots."""
    arithmetic: int = FIRST_ARITHMETIC
    """The version of the numerical rules for steps, fixed at the first start so that no upgrade changes results."""
    ruled_out: tuple[str, ...] = ()
    """The nodes on which the job's error would recur. The job waits for other nodes."""
    restored: bool = False
    """Whether the job had started before the cluster was restored or revived.

    Its store may then hold files unknown to this state, which are never garbage-collected.
    """
    opened: dict[str, str] = {}
    """Map from each dataset reference that the job or its predecessor opened (``wiki``) to the pinned version
    (``wiki@3``).
    """
    lineage: tuple[tuple[DatasetVersion, ...], ...] = ()
    """The datasets of the jobs from which this job inherits weights, earliest first. They define what its class labels
    mean.
    """
    gpu_model: str = ""
    """The GPU model of the job's first generation, or empty if it had none or several.

    The job gets no other model, whose results would differ bitwise.
    """
    timeline: Timeline | None = None
    """The job's timeline, or None before its first change."""
    out_of_turn: bool = False
    """Whether the job last left the queue by backfill, which is not charged to its project's fair share."""
    checked: JobHealth | None = None
    """The storage behind the ``health`` property. None while it is empty, which saves space with thousands of jobs."""
    path_pins: dict[str, PathPin] = {}
    """The datasets that its code has opened by path or URL, by a hash of that and of the options."""
    unstored: tuple[Unstored, ...] = ()
    """The records of the newest generation's uncommitted output. Those about exceeded limits come last."""
    ending: Ending | None = None
    """The pending completion while only storing the files remains. The job keeps its status and slots, but has no
    workers.
    """
    image_pin: ImagePin | None = None
    """The pinned container image, or None until a node has resolved ``spec.image``."""

    @property
    def is_storing(self) -> bool:
        """Whether a node is still trying to commit files of this job."""
        return any(note.is_queued for note in self.unstored)

    @property
    def waits_for_store(self) -> bool:
        """Whether the job has finished its work and holds its slots until the result is stored."""
        return self.ending is not None or (bool(self.unstored) and self.spec.script is None)

    @property
    def unstored_text(self) -> str:
        """A clause that describes the output that is not stored, or "" if everything is stored."""
        if not self.unstored:
            return ""
        others = len({note.node for note in self.unstored}) - 1
        more = f" (and files on {others} more node{'s'[: others != 1]})" if others else ""
        return self.unstored[0].text + more

    @property
    def health(self) -> JobHealth:
        return self.checked or _HEALTHY

    @property
    def needs(self) -> str | None:
        """The id of the job that this one depends on, which must not be removed, or None.

        The dependency lasts while this job waits for the other one, or has yet to store the files that it inherits.
        """
        other = self.spec.after or self.spec.continues
        if other is None or self.terminal:
            return None
        takes_files = self.spec.script is not None and self.folder is None
        return other if self.awaits or takes_files else None

    @property
    def span_context(self) -> SpanContext | None:
        """The span that covers the whole job, if it has a trace."""
        request = parse_traceparent(self.traceparent) if self.traceparent else None
        return request.derived(self.run_id, "job") if request else None

    @property
    def project(self) -> str:
        return self.spec.project

    @property
    def labels(self) -> Labels:
        """The job's current tags, notes and group."""
        spec = self.spec
        return self.relabelled or Labels(tags=spec.tags, notes=spec.notes, group=spec.group)

    @property
    def name(self) -> str:
        return self.spec.name

    @property
    def generation_number(self) -> int:
        """The number of the newest generation, or 0 before the first is formed."""
        return self.generation.number if self.generation else 0

    @property
    def generation_numbers(self) -> tuple[int, ...]:
        """The numbers of the newest generation and of the outgoing one, if any."""
        both = (self.generation, self.outgoing)
        return tuple(generation.number for generation in both if generation is not None)

    @property
    def failures(self) -> int:
        """The number of the last incident that ended a generation; 0 if none has."""
        return self.incidents[-1].number if self.incidents else 0

    @property
    def incident_count(self) -> int:
        """The total number of incidents of any type, including those no longer retained."""
        others = self.health.incidents
        return max(self.failures, others[-1].number) if others else self.failures

    @property
    def all_incidents(self) -> tuple[Incident, ...]:
        """The retained incidents, oldest first, including anomalies that ended no generation."""
        if not self.health.incidents:
            return self.incidents
        return tuple(
            sorted(self.incidents + self.health.incidents, key=lambda incident: incident.number)
        )

    @property
    def last_attempt(self) -> Attempt | None:
        """The failed attempt at in-place recovery that directly precedes the newest or the next generation, if any."""
        last = self.incidents[-1] if self.incidents else None
        if last is None or self.generation_number not in (last.generation, last.next_generation):
            return None
        return last.attempt

    def is_exempt_from_strikes(self, attempt: Attempt | None) -> bool:
        """Return whether a failure is exempt from ``max_restarts``.

        ``attempt`` is the in-place recovery attempt that failed, if any. Such failures are exempt unless the previous
        attempt already gave up.
        """
        before = self.last_attempt
        return attempt is not None and not (before and before.given_up)

    def is_rolled_back(self, generation: int) -> bool:
        """Return whether a rollback has invalidated a generation's state and uncommitted checkpoints."""
        return 0 < generation < self.health.run.valid_since

    @property
    def training_generation(self) -> Generation | None:
        """The generation that should be training now: the outgoing one during a planned change, otherwise the newest."""
        return self.outgoing or self.generation

    @property
    def should_stop(self) -> bool:
        """Whether the ranks must save their state at the next step boundary and exit."""
        return self.limited or self.stop_requested

    @property
    def should_release_slots(self) -> bool:
        """Whether the job must still save its state and free its slots. A stop request or time limit takes precedence."""
        asked = self.pause_requested or self.preempted is not None
        return asked and self.status in LIMITABLE and not self.should_stop

    @property
    def admitted_generation(self) -> int:
        """The number of the generation with which the job last left the queue, or next will."""
        return self.release.generation + 1 if self.release else 1

    @property
    def admitted_at(self) -> float | None:
        """When the job last left the queue, or None while it is queued or paused."""
        return self.release.resumed_at if self.release else self.started_at

    @property
    def has_pending_save(self) -> bool:
        """Whether a requested checkpoint has yet to be committed."""
        return self.save_request > self.saved_request

    def made_progress(self, highest_step: int, until: float) -> bool:
        """Return whether the current generation committed a checkpoint or reached a new highest step.

        For a script that reports no resume step, it is enough to have run for long by the time ``until``.
        """
        committed = any(
            checkpoint.generation in self.generation_numbers for checkpoint in self.checkpoints
        )
        return committed or highest_step > self.highest_step or self._ran_long_enough(until)

    def _ran_long_enough(self, until: float) -> bool:
        """Return whether a script that does not report its resume step has run long enough to count as progress."""
        running_at = self.generation.running_at if self.generation else None
        shows_steps = bool(self.incidents) and self.incidents[-1].resume_step is not None
        if self.spec.script is None or running_at is None or shows_steps:
            return False
        return until - running_at >= ENDURANCE_S and self.restarts < MAX_ENDURED_RESTARTS

    def has_discarded(self, generation: int) -> bool:
        """Return whether a rollback has barred all processes of ``generation`` from getting another rank."""
        return 0 < generation < self.health.renewed_since

    def is_culprit(self, node: str, worker: int) -> bool:
        """Return whether a worker process caused a generation to fail."""
        culprit = Culprit(node, worker)
        return any(culprit in incident.culprits for incident in self.incidents)

    @property
    def terminal(self) -> bool:
        return self.status in TERMINAL

    @property
    def outcome(self) -> str | None:
        """How the job ended: its last status, or ``STOPPED``; None while it is active."""
        if not self.terminal:
            return None
        # Versions without ``stopped`` recorded a result only if the stop request ended the job.
        before = self.status is JobStatus.CANCELLED and self.stop_requested and self.result
        return STOPPED if self.stopped or before else self.status.value

    def newest_checkpoint(self) -> Checkpoint | None:
        """Return the newest committed checkpoint that is not known to be corrupt."""
        good = [c for c in self.checkpoints if c.status is CheckpointStatus.COMMITTED]
        return max(good, key=lambda c: c.step, default=None)

    def verified_checkpoint(self) -> Checkpoint | None:
        """Return the newest checkpoint that audits up to the latest checkpoint have verified, or None."""
        newest = self.newest_checkpoint()
        if newest is None or not newest.audited:
            return None
        return last_verified(self.checkpoints, newest.step, audit_interval(self.spec))

    def newest_finite_checkpoint(self) -> Checkpoint | None:
        """Return the newest committed checkpoint that is not known to be corrupt or to contain NaN or infinity."""
        good = (c for c in self.checkpoints if c.status is CheckpointStatus.COMMITTED)
        return max((c for c in good if c.finite is not False), key=lambda c: c.step, default=None)

    @property
    def not_finite_step(self) -> int | None:
        """The first step whose loss was NaN or infinite, according to the replicated state, or None.

        Running ranks may have newer information.
        """
        if known := self.result or self.newest_checkpoint():
            return known.not_finite_step
        findings = (
            clues.not_finite.finding
            for incident in self.health.incidents
            if incident.generation == self.generation_number  # a restart may have undone it
            and (clues := incident.cause.clues)
            and clues.not_finite
        )
        return next((finding.loss_step or finding.step for finding in findings), None)

    def commit_floor(self, generation: int) -> int:
        """Return the step below which ``generation`` can no longer commit a checkpoint, or -1 if there is none.

        Unlisted checkpoints below it are garbage, and their files may be gone. That stays true even
        if the newest checkpoint proves corrupt and is no longer listed.
        """
        newest = self.newest_checkpoint()
        passed = newest.step if newest is not None else -1
        return (
            max(passed, self.committed_step) if generation <= self.committed_generation else passed
        )

    def origin(self) -> Checkpoint | None:
        """Return the checkpoint that ranks without a state start from: the run's newest, or else the initial one."""
        return self.newest_checkpoint() or self.initial

    def source_of(self, generation: Generation) -> Checkpoint | None:
        """Return the checkpoint that a generation loads if none of its ranks has a state at least as new."""
        if generation.from_initial:
            return self.initial
        wanted = generation.checkpoint_step
        return next(
            (checkpoint for checkpoint in self.checkpoints if checkpoint.step == wanted), None
        )

    def steps_in(self, checkpoint: Checkpoint | None) -> int:
        """Return how many of this run's steps ``checkpoint`` includes, which is 0 if only its weights are loaded."""
        if checkpoint is None or (checkpoint is self.initial and self.takes_weights_only):
            return 0
        return checkpoint.step

    @property
    def takes_weights_only(self) -> bool:
        """Whether the run begins at step 0 with another job's model."""
        return self.spec.init_from is not None and self.spec.init_from.weights_only
