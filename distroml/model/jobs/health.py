"""Records of anomalies, the silent failures that ranks detect, and of their effect on later generations."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal

from msgspec import Struct

from distroml.model.jobs.incidents import ANOMALIES, FailureKind, Incident
from distroml.model.jobs.incidents import Remedy as Remedy
from distroml.model.jobs.saved import Checkpoint, CheckpointStatus

MAX_EVIDENCE_BYTES: Final = 4096
MAX_RECORDED_KEYS: Final = 128
"""The number of anomaly keys retained for deduplication, which is more than a worker reports at once."""
AUDITS_TO_VERIFY: Final = 33
"""The number of passed audits (recomputed steps) after which a state counts as verified.

A host computes twice per audit. If one pass in ten is wrong, it passes all audits with probability 0.9 ** 66, which is
below 0.1%.
"""

CheckName = Literal["audits", "comparisons", "divergence", "slow_ranks"]
AnomalyKey = tuple[int, int, FailureKind, Remedy]


class Suspect(Struct, frozen=True, gc=False, kw_only=True):
    """A rank that an anomaly is blamed on."""

    rank: int
    node: str
    gpu: str = ""
    """The UUID of the rank's GPU, if it has one."""

    def __str__(self) -> str:
        return f"rank {self.rank} on node {self.node}"


class Anomaly(Struct, frozen=True, gc=False, kw_only=True):
    """A silent failure that a generation's health checks detected. All ranks report an identical record."""

    kind: FailureKind
    generation: int
    step: int
    """The step in or after which it was found, counted from 1."""
    reason: str
    suspects: tuple[Suspect, ...] = ()
    """The ranks to blame. Empty if no host is at fault, or if the faulty host is unknown."""
    is_faulty: bool = False
    """Whether the suspects computed wrong results repeatedly, so that the job must avoid their hosts or GPUs."""
    acquits: bool = False
    """Whether the run's own code caused its anomalies of this type, so that hosts are no longer blamed."""
    remedy: Remedy = Remedy.NONE
    trusted_step: int = 0
    """For a rollback: the newest step whose state is not affected."""
    skips: tuple[tuple[int, int], ...] = ()
    """Inclusive ranges of steps whose batches the run skips from now on."""
    evidence: bytes = b""
    """Opaque data, at most ``MAX_EVIDENCE_BYTES``, against which the ranks compare a replay."""
    failed_check: CheckName | None = None
    """For the type ``ERROR``, the check that raised an exception. The run continues without it."""

    @property
    def has_valid_kind(self) -> bool:
        return self.kind is FailureKind.ERROR if self.failed_check else self.kind in ANOMALIES

    @property
    def key(self) -> AnomalyKey:
        """The key that identifies this anomaly within its run."""
        return self.generation, self.step, self.kind, self.remedy


class RunHealth(Struct, frozen=True, gc=False, kw_only=True):
    """The consequences of earlier anomalies that the ranks of a generation must apply."""

    valid_since: int = 0
    """The first generation after the last rollback. A state from an earlier one is dropped."""
    rollbacks: tuple[Anomaly, ...] = ()
    """The anomalies that caused the most recent rollbacks, oldest first."""
    skips: tuple[tuple[int, int], ...] = ()
    """The skipped step ranges of all anomalies, merged and sorted."""
    slowness: tuple[Anomaly, ...] = ()
    """The most recent anomalies about slow ranks, oldest first, so that no cause is reported twice."""
    audits_all: bool = False
    """Whether every step is audited, because a rank runs on a faulty host and no other host is available."""
    failed_checks: tuple[CheckName, ...] = ()
    """The checks that have raised an error, and are left out."""


class Cutoff(Struct, frozen=True, gc=False, kw_only=True):
    """The boundary of the checkpoints that a rollback has invalidated."""

    before_generation: int
    after_step: int

    def covers(self, checkpoint: Checkpoint) -> bool:
        return checkpoint.generation < self.before_generation and checkpoint.step > self.after_step


class Setbacks(Struct, frozen=True, gc=False, kw_only=True):
    """A counter of the generations that anomalies have ended since one last occurred at a new highest step."""

    count: int = 0
    """The number of anomalies after which the run resumed no later than after the previous one."""
    furthest_step: int = 0
    """The highest step at which an anomaly was found."""
    resume_step: int = 0
    """The step from which the run resumed after the latest anomaly."""

    def after(self, step: int, resume_step: int) -> Setbacks:
        """Return the counter updated for an anomaly at ``step``, after which the run resumes from ``resume_step``."""
        if step > self.furthest_step:
            return Setbacks(count=1, furthest_step=step, resume_step=resume_step)
        count = self.count + (resume_step <= self.resume_step)
        return Setbacks(count=count, furthest_step=self.furthest_step, resume_step=resume_step)


class JobHealth(Struct, frozen=True, gc=False, kw_only=True):
    """The replicated history of a job's anomalies."""

    run: RunHealth = RunHealth()
    """The health record that the job's next generation receives."""
    incidents: tuple[Incident, ...] = ()
    """The most recent incidents that ended no generation. They share one numbering with ``Job.incidents``."""
    counts: dict[FailureKind, int] = {}
    """The total number of anomalies of each type."""
    recorded: tuple[AnomalyKey, ...] = ()
    """The sorted keys of the most recent anomalies, for deduplication: ranks report each anomaly repeatedly."""
    setbacks: Setbacks = Setbacks()
    renewed_since: int = 0
    """The first generation after the last rollback that replaced all processes."""
    cutoffs: tuple[Cutoff, ...] = ()
    """The boundaries of the checkpoints that recent rollbacks invalidated, except superseded ones."""
    moving: tuple[int, ...] = ()
    """The ranks of the newest generation that should move to other nodes when slots are free."""
    first_generations: dict[str, int] = {}
    """The first generation in which each node had a rank. Empty if that is not known for the whole run, or no audit
    could need it.
    """
    faulty_gpus: tuple[str, ...] = ()
    """The UUIDs of GPUs that the job no longer uses because they repeatedly computed wrong results."""

    def has_recorded(self, anomaly: Anomaly) -> bool:
        """Return whether ``anomaly`` was already recorded.

        An anomaly older than all retained keys counts as recorded, unless its remedy has evidently not been applied.
        """
        is_in_use = anomaly.generation >= self.run.valid_since
        if anomaly.remedy is Remedy.STOP or (anomaly.remedy is Remedy.ROLL_BACK and is_in_use):
            return False
        is_full = len(self.recorded) >= MAX_RECORDED_KEYS
        is_forgotten = is_full and anomaly.key < self.recorded[0]
        return is_forgotten or anomaly.key in self.recorded


def is_verified(step: int, until_step: int, interval: int) -> bool:
    """Return whether enough audits ran from ``step`` to ``until_step`` to trust the state at ``step``.

    One step in each window of ``interval`` steps is audited, that is, recomputed and compared.
    """
    if interval <= 1:  # 0 disables audits; 1 audits every step before its update
        return interval == 1
    return until_step // interval - -(-step // interval) >= AUDITS_TO_VERIFY


def last_verified(
    checkpoints: Sequence[Checkpoint], until_step: int, interval: int, *, before_generation: int = 0
) -> Checkpoint | None:
    """Return the newest checkpoint that a faulty host has most likely not affected, or None.

    Args:
        checkpoints: the job's checkpoints, sorted by step.
        until_step: the step up to which all audits passed.
        before_generation: the first generation in which the host had a rank, or 0 if unknown.
    """
    for checkpoint in reversed(checkpoints):
        if checkpoint.status is not CheckpointStatus.COMMITTED or checkpoint.step > until_step:
            continue
        passed_audits = checkpoint.audited and is_verified(checkpoint.step, until_step, interval)
        if passed_audits or checkpoint.generation < before_generation:
            return checkpoint
    return None
