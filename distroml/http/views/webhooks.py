"""The API's documents about webhooks. They never have more of a receiver's URL than its host."""

from __future__ import annotations

from msgspec import Struct

from distroml.http.views.jobs import timestamp
from distroml.model.webhooks import Delivery, DeliveryStatus, Occasion, Webhook
from distroml.runtime.integrations.webhooks.destinations import shown


class WebhookView(Struct, frozen=True, kw_only=True):
    """A receiver of notifications; of all jobs of its project unless it names one."""

    webhook_id: str
    project: str
    job_id: str | None
    url: str
    events: tuple[Occasion, ...]


class WebhookList(Struct, frozen=True):
    """Webhooks, by project and age."""

    webhooks: list[WebhookView]


class DeliveryView(Struct, frozen=True, kw_only=True):
    """One notification for one receiver, with what came of its last attempt."""

    delivery_id: str
    project: str
    webhook_id: str | None
    job_id: str | None
    event: str
    url: str
    status: DeliveryStatus
    attempts: int
    result: str
    created_at: str
    next_attempt_at: str | None


class DeliveryList(Struct, frozen=True):
    """Notifications, the newest first."""

    deliveries: list[DeliveryView]


class QueuedPing(Struct, frozen=True):
    """The id under which a test notification is listed."""

    delivery_id: str


class WebhookSecret(Struct, frozen=True, kw_only=True):
    """What signs the notifications of a project."""

    project: str
    secret: str


class AllowedDestinations(Struct, frozen=True):
    """The names and networks that notifications may go to."""

    allowed: tuple[str, ...]


def webhook_view(project: str, webhook_id: str, one: Webhook) -> WebhookView:
    """The document of a webhook."""
    return WebhookView(
        webhook_id=webhook_id,
        project=project,
        job_id=one.job_id,
        url=shown(one.url),
        events=one.events,
    )


def delivery_view(project: str, one: Delivery) -> DeliveryView:
    """The document of a notification."""
    waits = one.status is DeliveryStatus.PENDING
    return DeliveryView(
        delivery_id=one.delivery_id,
        project=project,
        webhook_id=one.webhook_id,
        job_id=one.job.job_id if one.job else None,
        event=one.event,
        url=shown(one.url),
        status=one.status,
        attempts=one.attempts,
        result=one.result,
        created_at=timestamp(one.created_at),
        next_attempt_at=timestamp(max(one.due_at, one.created_at)) if waits else None,
    )
