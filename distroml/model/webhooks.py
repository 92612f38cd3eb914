"""Webhooks: who is notified about jobs, and which notifications are pending.

A notification becomes part of the replicated state with the entry that causes it, so no failure can
come between the two. ``integrations.webhooks`` sends it.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from msgspec import Struct

ANSWER_TIMEOUT_S: Final = 10.0
"""How long a receiver has for one notification."""
LEASE_S: Final = ANSWER_TIMEOUT_S + 10.0
"""After this time an attempt without a result is taken to have died with its node."""
RETRY_AFTER_S: Final = (1, 5, 30, 120, 600, 1800, 3600, 7200, 14_400, 28_800, 28_800)
"""The pause after each attempt that failed; about a day in all."""
MAX_ATTEMPTS: Final = len(RETRY_AFTER_S) + 1
OLD_SECRET_S: Final = 86_400.0
"""How long a replaced secret still signs beside the new one, so that receivers can change over."""


class Occasion(StrEnum):
    """What can happen to a job that is worth a notification."""

    COMPLETED = "job.completed"
    FAILED = "job.failed"
    CANCELLED = "job.cancelled"
    RECOVERED = "job.recovered"
    ANOMALY = "job.anomaly"


USUAL_OCCASIONS: Final = tuple(one for one in Occasion if one is not Occasion.ANOMALY)
"""What a receiver gets that has not chosen. It may be older than the others, and not expect them."""
TEST_EVENT: Final = "webhook.test"


class Webhook(Struct, frozen=True, gc=False, kw_only=True):
    """A receiver of notifications."""

    url: str
    events: tuple[Occasion, ...] = USUAL_OCCASIONS
    job_id: str | None = None
    """None: all jobs of its project."""


class JobNews(Struct, frozen=True, gc=False, kw_only=True):
    """A job as it was when something happened to it. The job may be gone before this is delivered."""

    job_id: str
    run_id: str
    name: str
    project: str
    status: str
    outcome: str | None
    reason: str
    step: int | None
    restarts: int
    metrics: dict[str, float]


class DeliveryStatus(StrEnum):
    """How far a notification has come."""

    PENDING = "PENDING"
    DELIVERED = "DELIVERED"
    FAILED = "FAILED"


class Delivery(Struct, frozen=True, gc=False, kw_only=True):
    """One notification for one receiver."""

    delivery_id: str
    webhook_id: str | None
    """None: the job's specification names the receiver."""
    url: str
    event: str
    job: JobNews | None
    created_at: float
    due_at: float
    """When the next attempt may begin."""
    status: DeliveryStatus = DeliveryStatus.PENDING
    attempts: int = 0
    result: str = ""
    """What came of the last attempt."""


class Outbox(Struct, frozen=True, gc=False, kw_only=True):
    """The webhooks and notifications of one project."""

    webhooks: dict[str, Webhook] = {}
    pending: dict[str, Delivery] = {}
    """By id, the oldest first."""
    ended: tuple[Delivery, ...] = ()
    """The last ones that were delivered or given up."""
    secret: str = ""
    old_secret: str = ""
    rotated_at: float = 0.0

    def secrets_at(self, now: float) -> tuple[str, ...]:
        """What signs a notification that is sent ``now``."""
        overlaps = self.old_secret and now < self.rotated_at + OLD_SECRET_S
        return (self.secret, self.old_secret) if overlaps else (self.secret,)


class Notifications(Struct, frozen=True, gc=False, kw_only=True):
    """The part of the replicated state that is about webhooks."""

    allowed: tuple[str, ...] = ()
    """Where notifications may go; see ``webhooks.destinations``."""
    outboxes: dict[str, Outbox] = {}

    @property
    def pending_count(self) -> int:
        return sum(len(one.pending) for one in self.outboxes.values())

    def of(self, project: str) -> Outbox:
        """The outbox of a project; an empty one if it never used any."""
        return self.outboxes.get(project, _EMPTY)


_EMPTY: Final = Outbox()


def webhook_id_at(index: int) -> str:
    """The id of the webhook that a log entry adds. A repeated request gets the same index, and so the same id."""
    return f"hook-{index}"


def ping_id_at(index: int) -> str:
    """The same for a test notification."""
    return f"test-{index}"
