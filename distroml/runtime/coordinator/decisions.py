"""What a turn of the reconciler is made of: its inputs in one value, and the decisions that come out."""

from __future__ import annotations

from msgspec import Struct

from distroml.model import Generation, Job, Node
from distroml.model.commands import AnyCommand
from distroml.model.reports import ShardFact, WorkerFact
from distroml.runtime.coordinator.monitoring.facts import (
    Facts,
    Now,
    ReconcilerSettings,
    members_facts,
    ranks_of,
)
from distroml.runtime.coordinator.scheduling.node_survey import Survey
from distroml.runtime.coordinator.scheduling.placement import Placement
from distroml.runtime.coordinator.scheduling.scheduler import Schedule


class WriteManifest(Struct, frozen=True, kw_only=True):
    """Effect: write the manifest of a complete checkpoint, then propose ``CommitCheckpoint``.

    It is decided again in each turn until its key (job, generation, step) is among ``Facts.writing`` or the commit
    is in the state. A writer that gives up puts the key into ``Facts.write_failures``.
    """

    job_id: str
    run_id: str
    generation: int
    step: int
    shards: tuple[ShardFact, ...]
    """One per rank, in the order of ranks."""
    store: str = "local"
    """As in the job's spec."""
    best_metric: str = ""
    """Metric of the state whose value the log should know; empty: none."""
    last: bool = False
    """All ranks have ended: what is not committed now is lost."""


class Decision(Struct, frozen=True, kw_only=True):
    """An action and its human-readable reason."""

    action: AnyCommand | WriteManifest
    reason: str
    together: bool = False
    """Proposed right after the previous decision on the same job, without waiting for its
    outcome."""


class Turn(Struct, frozen=True, kw_only=True):
    """All that the decisions of one turn may read."""

    active: tuple[Job, ...]
    """Jobs that have not ended, by submission."""
    facts: Facts
    now: Now
    settings: ReconcilerSettings
    survey: Survey
    schedule: Schedule
    level: int
    """Of the cluster."""
    nodes: dict[str, Node] = {}
    """As the log has them."""
    changes: dict[str, Placement] = {}
    """Target placement of ranks and spares for the running jobs that should change."""


class Running(Struct, frozen=True, kw_only=True):
    """A job that has a generation, with what is known of its ranks."""

    job: Job
    generation: Generation
    ranks: dict[int, WorkerFact]

    @property
    def key(self) -> tuple[str, int]:
        return self.job.job_id, self.generation.number

    @property
    def highest_step(self) -> int:
        """Most steps that any rank completed."""
        steps = (fact.step for fact in self.ranks.values())
        return max(steps, default=self.generation.resume_step)


def at_work(job: Job, facts: Facts) -> Running:
    """The job with the facts of the generation that is training: the outgoing one during a planned
    change, otherwise the newest.

    Raises:
        ValueError: the job has no generation.
    """
    if job.outgoing is None:
        return running(job, facts)
    ranks = ranks_of(job, job.outgoing, facts)
    return Running(job=job, generation=job.outgoing, ranks=ranks)


def running(job: Job, facts: Facts) -> Running:
    """The job with the facts of its newest generation.

    Raises:
        ValueError: the job has no generation; statuses past QUEUED always have one.
    """
    if job.generation is None:
        raise ValueError(f"job '{job.job_id}' is {job.status} but has no generation")
    return Running(job=job, generation=job.generation, ranks=members_facts(job, facts))
