"""Records of how jobs spent their time and what failures cost them. ``consensus.accounting.timesheets`` updates them."""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

from distroml.model.jobs.incidents import FailureKind

QUEUE_BUCKETS_S = (1.0, 5.0, 15.0, 60.0, 300.0, 900.0, 3600.0, 14_400.0, 43_200.0, 86_400.0)
"""The upper bounds of the queue time histogram.

They must never change, because the replicated state stores a count for each.
"""


class TimePart(StrEnum):
    """An activity that a job spends time on. An active job is always in exactly one."""

    QUEUED = "queued"
    STARTING = "starting"
    TRAINING = "training"
    WAITING = "waiting"
    """Waiting for slots, files or a backoff between a failure and the next generation, or for a store at the job's end.
    """
    RECOVERING = "recovering"
    """The time from forming a generation after a failure until that generation trains."""
    PAUSED = "paused"


class Loss(Struct, frozen=True, gc=False):
    """The number of failures, and the time and steps that they cost."""

    failures: int = 0
    seconds: float = 0.0
    steps: float = 0.0
    """The number of lost steps.

    This is a float because scripts choose their step numbers, which could overflow a Raft snapshot's 64-bit integers.
    """

    def __add__(self, other: Loss) -> Loss:
        return Loss(
            self.failures + other.failures, self.seconds + other.seconds, self.steps + other.steps
        )


class Totals(Struct, frozen=True, gc=False):
    """Monotonic totals of time per activity and of losses per failure type."""

    seconds: dict[TimePart, float] = {}
    losses: dict[FailureKind, Loss] = {}

    def __add__(self, other: Totals) -> Totals:
        seconds, losses = self.seconds.copy(), self.losses.copy()
        for part, more_s in other.seconds.items():
            seconds[part] = seconds.get(part, 0.0) + more_s
        for cause, loss in other.losses.items():
            losses[cause] = losses.get(cause, Loss()) + loss
        return Totals(seconds, losses)


class Setback(Struct, frozen=True, gc=False):
    """A failure after which it is not yet known from which step the run continues."""

    cause: FailureKind
    highest_step: int


class Timesheet(Struct, frozen=True, gc=False, kw_only=True):
    """The time accounting of one job."""

    since: float
    """When the current activity started. The time since then is not in the totals yet."""
    totals: Totals = Totals()
    setback: Setback | None = None


class DayOfUse(Struct, frozen=True, gc=False, array_like=True):
    """The slot-seconds and GPU-seconds that a project's ranks used in one day."""

    slot_s: float = 0.0
    gpu_s: float = 0.0


class ProjectTotals(Struct, frozen=True, gc=False, kw_only=True):
    """The totals of all jobs that a project has had, including removed ones."""

    totals: Totals = Totals()
    queue_counts: tuple[int, ...] = (0,) * (len(QUEUE_BUCKETS_S) + 1)
    """Histogram of the jobs' queue times before their first start. The last count is the overflow bucket."""
    queue_sum_s: float = 0.0
    days: dict[int, DayOfUse] = {}
    """Usage by UTC day number. A job's time since its last change is not included yet."""
