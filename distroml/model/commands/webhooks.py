"""Commands about webhooks and their notifications."""

from __future__ import annotations

from distroml.model.commands.base import Command, Write
from distroml.model.webhooks import DeliveryStatus, Webhook


class AllowWebhooks(Write, frozen=True, gc=False, kw_only=True):
    """Change the allowlist of webhook destinations."""

    add: tuple[str, ...] = ()
    remove: tuple[str, ...] = ()


class AddWebhook(Write, frozen=True, gc=False, kw_only=True):
    """Add a webhook for all jobs of a project, or for one job."""

    project: str
    webhook: Webhook


class RemoveWebhook(Write, frozen=True, gc=False, kw_only=True):
    """Remove a webhook and drop its pending notifications."""

    project: str
    webhook_id: str


class PingWebhook(Write, frozen=True, gc=False, kw_only=True):
    """Send a test notification to a webhook."""

    project: str
    webhook_id: str


class SetWebhookSecret(Write, frozen=True, gc=False, kw_only=True):
    """Give a project the secret that signs its notifications, unless it has one."""

    project: str
    secret: str
    rotate: bool = False
    """Whether to replace an existing secret."""


class BeginDelivery(Command, frozen=True, gc=False, kw_only=True):
    """Claim a delivery attempt. Only one node gets each attempt, even if several believe that they are the leader."""

    project: str
    delivery_id: str
    attempt: int


class EndDelivery(Command, frozen=True, gc=False, kw_only=True):
    """Record the result of a delivery attempt. The status PENDING schedules a retry."""

    project: str
    delivery_id: str
    attempt: int
    status: DeliveryStatus
    result: str
    retry_after_s: float = 0.0
    """The delay that the receiver requested before the next attempt."""


WebhookCommand = (
    AllowWebhooks
    | AddWebhook
    | RemoveWebhook
    | PingWebhook
    | SetWebhookSecret
    | BeginDelivery
    | EndDelivery
)
