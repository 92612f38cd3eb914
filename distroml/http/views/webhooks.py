"""API representations of webhooks. They omit the path and query of a receiver's URL, which may be secret."""

from __future__ import annotations

from msgspec import Struct

from distroml.http.views.jobs import timestamp
from distroml.model.webhooks import Delivery, DeliveryStatus, Occasion, Webhook
from distroml.runtime.integrations.webhooks.destinations import redact_url


class WebhookView(Struct, frozen=True, kw_only=True):
    """A webhook, which receives notifications for one job or, if ``job_id`` is null, for its whole project."""

    webhook_id: str
    project: str
    job_id: str | None
    url: str
    events: tuple[Occasion, ...]


class WebhookList(Struct, frozen=True):
    """Webhooks, sorted by project and then by age."""

    webhooks: list[WebhookView]


class DeliveryView(Struct, frozen=True, kw_only=True):
    """One notification to one receiver, with the result of its last delivery attempt."""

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
    """Webhook deliveries, newest first."""

    deliveries: list[DeliveryView]


class QueuedPing(Struct, frozen=True):
    """The id under which a test notification is listed."""

    delivery_id: str


class WebhookSecret(Struct, frozen=True, kw_only=True):
    """The secret with which a project's webhook notifications are signed."""

    project: str
    secret: str


class AllowedDestinations(Struct, frozen=True):
    """The host names and networks to which webhooks and experiment trackers may send."""

    allowed: tuple[str, ...]


def webhook_view(project: str, webhook_id: str, webhook: Webhook) -> WebhookView:
    """Build the API representation of a webhook, with its URL redacted."""
    return WebhookView(
        webhook_id=webhook_id,
        project=project,
        job_id=webhook.job_id,
        url=redact_url(webhook.url),
        events=webhook.events,
    )


def delivery_view(project: str, delivery: Delivery) -> DeliveryView:
    """Build the API representation of a delivery, with its URL redacted."""
    waits = delivery.status is DeliveryStatus.PENDING
    return DeliveryView(
        delivery_id=delivery.delivery_id,
        project=project,
        webhook_id=delivery.webhook_id,
        job_id=delivery.job.job_id if delivery.job else None,
        event=delivery.event,
        url=redact_url(delivery.url),
        status=delivery.status,
        attempts=delivery.attempts,
        result=delivery.result,
        created_at=timestamp(delivery.created_at),
        next_attempt_at=timestamp(max(delivery.due_at, delivery.created_at)) if waits else None,
    )
