"""The inputs and outputs of a turn, which is one pass of the reconciler over the cluster."""

from __future__ import annotations

from msgspec import Struct

from distroml.model import Cause, Generation, Job, Node
from distroml.model.commands import AnyCommand
from distroml.model.reports import ShardFact, WorkerFact
from distroml.runtime.coordinator.monitoring.facts import (
    Facts,
    Now,
    ReconcilerSettings,
    RestartPolicy,
    members_facts,
    ranks_of,
)
from distroml.runtime.coordinator.scheduling.node_survey import Survey
from distroml.runtime.coordinator.scheduling.placement import Placement
from distroml.runtime.coordinator.scheduling.scheduler import Schedule


class WriteManifest(Struct, frozen=True, kw_only=True):
    """An action that writes the manifest of a complete checkpoint, then proposes ``CommitCheckpoint``.

    It is decided again in each turn until its key (job, generation, step) is among ``Facts.writing`` or the commit
    is in the state. A writer that gives up puts the key into ``Facts.write_failures``.
    """

    job_id: str
    run_id: str
    generation: int
    step: int
    shards: tuple[ShardFact, ...]
    """One shard per rank, in rank order."""
    store: str = "local"
    """The checkpoint store named in the job's spec."""
    best_metric: str = ""
    """The metric whose value is recorded with the commit; empty for none."""
    last: bool = False
    """Whether all ranks have finished, so that this is the last chance to commit their state."""


class Failed(Struct, frozen=True, kw_only=True):
    """The facts about a failed generation by which ``restarts.refusals`` decides."""

    policy: RestartPolicy
    job: Job
    cause: Cause
    highest_step: int
    is_strike: bool = True
    """Whether it counts toward ``max_restarts``, as a planned change or an attempt to recover in place does not."""
    has_progressed: bool = False
    has_survivors: bool = False
    """Whether a script's process had outlived the generation before."""
    is_hopeless: bool = False
    """Whether ``fatal_errors`` expects the error in every retry, and no other hosts are left to try."""
    exchangeable: tuple[str, ...] = ()
    """The generation's nodes whose place a spare could take, in the order of their ranks."""

    @property
    def strikes(self) -> int:
        """The number of restarts since the last progress."""
        return 0 if self.has_progressed else self.job.strikes


class Decision(Struct, frozen=True, kw_only=True):
    """An action and its human-readable reason."""

    action: AnyCommand | WriteManifest
    reason: str
    together: bool = False
    """Whether to propose this without awaiting the outcome of the job's previous decision."""
    failed: Failed | None = None
    """The facts behind a decision on a restart, which the ranks' stacks may yet change."""
    failure_text: str = ""
    """The part of the action's reason that describes a failure."""


class Turn(Struct, frozen=True, kw_only=True):
    """The read-only inputs to all decisions of one reconciler pass, called a turn."""

    active: tuple[Job, ...]
    """The unfinished jobs, in submission order."""
    facts: Facts
    now: Now
    settings: ReconcilerSettings
    survey: Survey
    schedule: Schedule
    level: int
    """The cluster's feature level, which determines the commands that may be proposed."""
    nodes: dict[str, Node] = {}
    """The nodes as recorded in the replicated state."""
    changes: dict[str, Placement] = {}
    """Target placement of ranks and spares for the running jobs that should change."""


class RunView(Struct, frozen=True, kw_only=True):
    """A job, one of its generations, and the reported state of that generation's ranks."""

    job: Job
    generation: Generation
    ranks: dict[int, WorkerFact]

    @property
    def key(self) -> tuple[str, int]:
        return self.job.job_id, self.generation.number

    @property
    def highest_step(self) -> int:
        """The highest step that any rank has completed."""
        steps = (fact.step for fact in self.ranks.values())
        return max(steps, default=self.generation.resume_step)


def at_work(job: Job, facts: Facts) -> RunView:
    """Return the job's view of the training generation: the outgoing one if any, else the newest.

    Raises:
        ValueError: the job has no generation.
    """
    if job.outgoing is None:
        return running(job, facts)
    ranks = ranks_of(job, job.outgoing, facts)
    return RunView(job=job, generation=job.outgoing, ranks=ranks)


def running(job: Job, facts: Facts) -> RunView:
    """Return the job with its newest generation and the reported state of its ranks.

    Raises:
        ValueError: the job has no generation; statuses past QUEUED always have one.
    """
    if job.generation is None:
        raise ValueError(f"job '{job.job_id}' is {job.status} but has no generation")
    return RunView(job=job, generation=job.generation, ranks=members_facts(job, facts))
