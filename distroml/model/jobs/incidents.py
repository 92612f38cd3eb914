"""Failures, and the recoveries from them."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum

from msgspec import Struct

from distroml.model.jobs.evidence.causes import CauseCode, Moment, Refusal
from distroml.model.jobs.evidence.clues import Clues
from distroml.model.jobs.evidence.stacks import Stacks


class FailureKind(StrEnum):
    """The type of a failure, by how it was detected."""

    EXIT = "exit"
    ERROR = "error"
    NODE_LOST = "node_lost"
    NODE_LEFT = "node_left"
    """The node shut down gracefully or is draining, so nothing is at fault."""
    NODE_RESTARTED = "node_restarted"
    HANG = "hang"
    START_TIMEOUT = "start_timeout"
    CORRUPT_CHECKPOINT = "corrupt_checkpoint"
    CHECKPOINT_AWAY = "checkpoint_away"
    """Nodes that may have the checkpoint's files are unreachable. The run waits for them."""
    DIVERGED = "diverged"
    STATE_GONE = "state_gone"
    """The process that had the state to continue from ended while the generation was being formed.

    That includes a standby process whose rehearsal has turned out to be of no use.
    """
    GPU = "gpu"
    """A rank's GPU is at fault, or is being probed. If it passes, the incident becomes an ``error``."""
    CORRUPT_STATE = "corrupt_state"
    """Ranks that hold the same weights or optimizer state have different bits."""
    NOT_FINITE = "not_finite"
    """A step produced NaN or infinity, but was finite when recomputed."""
    MISCALCULATION = "miscalculation"
    """An audit recomputed a shard and got a different result."""
    SPIKE = "spike"
    """The loss has jumped, or is not finite wherever it is computed. For a script, its loss or weights are not finite."""
    SLOW_HOST = "slow_host"
    HEAVY_DATA = "heavy_data"
    """A rank is slow, and its shard takes as long on another node."""
    SLOW_RANK = "slow_rank"
    """A rank is slow for another reason, such as data loading, or for an unknown one."""
    REPLICAS_DIFFER = "replicas_differ"
    """The ranks of a script have different replicas of its weights, or optimizers that do not agree."""
    SAME_BATCHES = "same_batches"
    SAME_ORDER = "same_order"
    SKIPPED_UPDATES = "skipped_updates"
    """A script's gradient scaler keeps skipping updates, or its gradients keep being NaN."""
    OTHER_ROUNDING = "other_rounding"
    """A spare rounds differently from the host that it has replaced."""


class Remedy(StrEnum):
    """The action that an anomaly requires from the coordinator."""

    NONE = "none"
    """The ranks have handled the anomaly and continue training."""
    MOVE = "move"
    """The ranks continue training, and a planned change moves the suspects to other hosts."""
    RESTART = "restart"
    """The ranks have left the generation with a valid state. The suspects get new processes."""
    ROLL_BACK = "roll_back"
    """The ranks have left the generation. Neither their state nor a checkpoint after ``Anomaly.trusted_step`` may be
    used.
    """
    STOP = "stop"
    """The ranks have left the generation, and the job fails."""

    @property
    def ends_generation(self) -> bool:
        return self not in (Remedy.NONE, Remedy.MOVE)


HOST_FAULTS = frozenset(
    {FailureKind.CORRUPT_STATE, FailureKind.NOT_FINITE, FailureKind.MISCALCULATION}
)
"""The anomalies in which a host produced incorrect values."""
SLOWNESS = frozenset({FailureKind.SLOW_HOST, FailureKind.HEAVY_DATA, FailureKind.SLOW_RANK})
"""The anomalies that cost only time."""
FINDINGS = frozenset(
    {
        FailureKind.REPLICAS_DIFFER,
        FailureKind.SAME_BATCHES,
        FailureKind.SAME_ORDER,
        FailureKind.SKIPPED_UPDATES,
        FailureKind.OTHER_ROUNDING,
    }
)
"""The anomalies in which a script's ranks do not train as it means them to. They exist from ``Feature.FINDINGS`` on."""
ANOMALIES = HOST_FAULTS | SLOWNESS | FINDINGS | {FailureKind.SPIKE}
"""The failure types that the ranks' own health checks detect."""
BLAMELESS = ANOMALIES | frozenset(
    {
        FailureKind.NODE_LEFT,
        FailureKind.CORRUPT_CHECKPOINT,
        FailureKind.CHECKPOINT_AWAY,
        FailureKind.STATE_GONE,
        FailureKind.GPU,
    }
)
"""The failure types that do not implicate the user's code and do not count as restarts.

They cannot repeat forever: each is planned, takes a checkpoint or GPU out of use, falls within the bounded wait before
that, or follows the exit of a process that had trained. Anomalies have their own limit.
"""


class SuspectedGpu(Struct, frozen=True, gc=False, kw_only=True):
    """A GPU on which a rank has failed."""

    node: str
    uuid: str
    index: int


class Cause(Struct, frozen=True, gc=False, kw_only=True):
    """The first error of a failed generation; everything else was collateral."""

    kind: FailureKind
    rank: int | None = None
    node: str | None = None
    pid: int | None = None
    exit_code: int | None = None
    signal: str | None = None
    error: str | None = None
    step: int | None = None
    """Steps that the rank had completed when it reported an error."""
    traceback: str | None = None
    last_lines: tuple[str, ...] = ()
    stacks: Stacks | None = None
    """The stacks of all ranks before they were stopped. Set only for a hang, or an in-place recovery that timed out."""
    gpus: tuple[SuspectedGpu, ...] = ()
    gpu_finding: str = ""
    """The result of probing ``gpus``, or empty until it is known."""
    clues: Clues | None = None
    """Further evidence, or None below ``Feature.CLUES``."""
    code: CauseCode | None = None
    """None below ``Feature.CAUSE_CODES``, like the rest. ``evidence.sentences`` then derives it."""
    moment: Moment | None = None
    refusal: Refusal | None = None
    """Why no restart has followed."""
    exchanged: str = ""
    """The node in whose place a spare is tried next. That calls no host broken, and such a restart is no strike."""


class Culprit(Struct, frozen=True, gc=False, array_like=True, order=True):
    """A process that caused a generation to fail, identified by node and worker id since ranks change."""

    node: str
    worker: int


class Handling(Struct, frozen=True, gc=False, kw_only=True):
    """The action taken in response to an anomaly."""

    remedy: Remedy
    ends_generation: bool
    """Whether the anomaly ended a generation and so has a recovery. False if training continued or the generation was
    already over.
    """


class Attempt(Struct, frozen=True, gc=False, kw_only=True):
    """An attempt at a recovery in place that failed before its first step."""

    number: int
    """The number of consecutive failed attempts, not counting blameless failures."""
    given_up: str = ""
    """Why all ranks restart now; empty if another attempt follows."""
    obstacle: str = ""
    """The code of that reason, if a script has given up. Empty below ``Feature.CAUSE_CODES``."""


class Incident(Struct, frozen=True, gc=False, kw_only=True):
    """A failure and the recovery from it, or an anomaly that needed none."""

    number: int
    generation: int
    """The generation that failed."""
    reason: str
    cause: Cause
    collateral: tuple[int, ...]
    """Ranks that ended because of the failure, not by their own fault."""
    culprits: tuple[Culprit, ...] = ()
    """The processes that are excluded from all later generations."""
    observed_at: float
    """When an agent or the failure detector first saw it."""
    decided_at: float
    highest_step: int
    """The number of completed steps when the generation failed."""
    next_generation: int | None = None
    formed_at: float | None = None
    left_at: float | None = None
    """When the last survivor had left the collectives of the failed generation."""
    met_at: float | None = None
    """When the last rank was connected with all others."""
    restored_at: float | None = None
    """When the last rank had the state to resume from."""
    resume_step: int | None = None
    """The step from which the next generation resumed. Until it trains, this is the coordinator's estimate."""
    source: str = ""
    """The source of the next generation's state, such as ``rank 2``."""
    recovered_at: float | None = None
    """When all ranks of the next generation were known to train again."""
    first_step_at: float | None = None
    """When the last rank completed its first step."""
    anomaly: Handling | None = None
    """How the anomaly was handled, if this incident is an anomaly."""
    attempt: Attempt | None = None
    """The failed attempt, if the generation was an attempt at in-place recovery."""
    appended: tuple[str, ...] = ()
    """The files to which both the failed script and its restart have appended, known once the restart has ended."""

    @property
    def may_have_skipped(self) -> bool:
        """Whether the restart has resumed from a save that the failure followed, and so after the code that failed."""
        moment = self.cause.moment
        return moment is not None and moment.follows_save and self.resume_step == self.highest_step

    @property
    def remedy(self) -> Remedy | None:
        return self.anomaly.remedy if self.anomaly else None

    @property
    def ends_generation(self) -> bool:
        return self.anomaly is None or self.anomaly.ends_generation

    @property
    def awaits_probe(self) -> bool:
        """Whether a GPU probe has yet to decide if this incident counts as a restart."""
        cause = self.cause
        return cause.kind is FailureKind.GPU and bool(cause.gpus) and not cause.gpu_finding

    @property
    def steps_lost(self) -> int | None:
        """Completed steps that had to be done again; None until a generation resumed."""
        if self.resume_step is None:
            return None
        return max(0, self.highest_step - self.resume_step)

    @property
    def phases(self) -> dict[str, tuple[float, float]]:
        """The start and end, in Unix seconds, of each completed recovery phase, in order.

        Each phase starts where the previous one ends. The timestamps come from different nodes' clocks, and survivors
        may leave before the next generation is formed, so a phase that was already over gets zero length.
        """
        marks = {
            "detect": self.decided_at,
            "decide": self.formed_at,
            "abort": self.left_at,
            "rendezvous": self.met_at,
            "restore": self.restored_at,
            "first_step": self.first_step_at,
        }
        phases, since = {}, self.observed_at
        for name, mark in marks.items():
            if mark is not None and self.ends_generation:
                phases[name] = (since, max(since, mark))
                since = max(since, mark)
        return phases

    @property
    def phases_ms(self) -> dict[str, float]:
        """The duration in milliseconds of each completed recovery phase, in order, and their total."""
        phases = self.phases
        took_s = {name: ended_at - began_at for name, (began_at, ended_at) in phases.items()}
        over = self.first_step_at or self.recovered_at
        if over is not None:
            since = max([self.observed_at, *(ended_at for _, ended_at in phases.values())])
            took_s["total"] = max(since, over) - self.observed_at
        return {name: round(seconds * 1000, 1) for name, seconds in took_s.items()}


def would_strike(incident: Incident, incidents: Sequence[Incident]) -> bool:
    """Return whether an incident that is counted late counts against ``max_restarts``.

    This is the case unless a later incident shows that the run has reached a higher step.
    """
    later = (other for other in incidents if other.number > incident.number)
    return all(other.highest_step <= incident.highest_step for other in later)
