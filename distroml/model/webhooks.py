"""Webhooks: who is notified about jobs, and which notifications are pending.

A notification becomes part of the replicated state with the entry that causes it, so no failure can
come between the two. ``integrations.webhooks`` sends it.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from msgspec import Struct

ANSWER_TIMEOUT_S: Final = 10.0
"""The timeout for a receiver's response to one notification."""
LEASE_S: Final = ANSWER_TIMEOUT_S + 10.0
"""The time after which an attempt without a result is assumed to have died with its node."""
RETRY_AFTER_S: Final = (1, 5, 30, 120, 600, 1800, 3600, 7200, 14_400, 28_800, 28_800)
"""The pause after each attempt that failed; about a day in all."""
MAX_ATTEMPTS: Final = len(RETRY_AFTER_S) + 1
OLD_SECRET_S: Final = 86_400.0
"""How long a replaced secret still signs beside the new one, so that receivers can change over."""


class Occasion(StrEnum):
    """A type of job event that can trigger a webhook notification."""

    COMPLETED = "job.completed"
    FAILED = "job.failed"
    CANCELLED = "job.cancelled"
    RECOVERED = "job.recovered"
    ANOMALY = "job.anomaly"


USUAL_OCCASIONS: Final = tuple(
    occasion for occasion in Occasion if occasion is not Occasion.ANOMALY
)
"""The default events of a webhook. Event types added later are excluded, since existing receivers may not expect them.
"""
TEST_EVENT: Final = "webhook.test"


class Webhook(Struct, frozen=True, gc=False, kw_only=True):
    """A receiver of notifications."""

    url: str
    events: tuple[Occasion, ...] = USUAL_OCCASIONS
    job_id: str | None = None
    """The job to report on, or None for all jobs of the project."""


class JobNews(Struct, frozen=True, gc=False, kw_only=True):
    """A summary of a job at the time of an event. The job may be removed before the notification is delivered."""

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
    """The delivery status of a notification."""

    PENDING = "PENDING"
    DELIVERED = "DELIVERED"
    FAILED = "FAILED"


class Delivery(Struct, frozen=True, gc=False, kw_only=True):
    """One notification for one receiver."""

    delivery_id: str
    webhook_id: str | None
    """The registered webhook, or None if the job's specification names the receiver."""
    url: str
    event: str
    job: JobNews | None
    created_at: float
    due_at: float
    """When the next attempt may begin."""
    status: DeliveryStatus = DeliveryStatus.PENDING
    attempts: int = 0
    result: str = ""
    """The result of the last attempt."""


class Outbox(Struct, frozen=True, gc=False, kw_only=True):
    """The webhooks and notifications of one project."""

    webhooks: dict[str, Webhook] = {}
    pending: dict[str, Delivery] = {}
    """The undelivered notifications by id, oldest first."""
    ended: tuple[Delivery, ...] = ()
    """The most recent notifications that were delivered or have failed for good."""
    secret: str = ""
    old_secret: str = ""
    rotated_at: float = 0.0

    def secrets_at(self, now: float) -> tuple[str, ...]:
        """Return the secrets that sign a notification sent at ``now``.

        The previous secret is included for ``OLD_SECRET_S`` after a rotation.
        """
        overlaps = self.old_secret and now < self.rotated_at + OLD_SECRET_S
        return (self.secret, self.old_secret) if overlaps else (self.secret,)


class Notifications(Struct, frozen=True, gc=False, kw_only=True):
    """The part of the replicated state that is about webhooks."""

    allowed: tuple[str, ...] = ()
    """Where notifications may go; see ``webhooks.destinations``."""
    outboxes: dict[str, Outbox] = {}

    @property
    def pending_count(self) -> int:
        return sum(len(outbox.pending) for outbox in self.outboxes.values())

    def of(self, project: str) -> Outbox:
        """Return a project's outbox, which is empty if the project has never used webhooks."""
        return self.outboxes.get(project, _EMPTY)


_EMPTY: Final = Outbox()


def webhook_id_at(index: int) -> str:
    """Return the id of the webhook that log entry ``index`` adds. A repeated request gets the same index and id."""
    return f"hook-{index}"


def ping_id_at(index: int) -> str:
    """Return the id of the test notification that log entry ``index`` creates."""
    return f"test-{index}"
