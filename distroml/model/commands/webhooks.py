"""Commands about webhooks and their notifications."""

from __future__ import annotations

from distroml.model.commands.base import Command, Write
from distroml.model.webhooks import DeliveryStatus, Webhook


class AllowWebhooks(Write, frozen=True, gc=False, kw_only=True):
    """Change where notifications may go."""

    add: tuple[str, ...] = ()
    remove: tuple[str, ...] = ()


class AddWebhook(Write, frozen=True, gc=False, kw_only=True):
    """Notify a receiver about a project's jobs, or about one of them."""

    project: str
    webhook: Webhook


class RemoveWebhook(Write, frozen=True, gc=False, kw_only=True):
    """Stop notifying a receiver, and drop what is pending."""

    project: str
    webhook_id: str


class PingWebhook(Write, frozen=True, gc=False, kw_only=True):
    """Send a receiver a notification that is about no job."""

    project: str
    webhook_id: str


class SetWebhookSecret(Write, frozen=True, gc=False, kw_only=True):
    """Give a project the secret that signs its notifications, unless it has one."""

    project: str
    secret: str
    rotate: bool = False
    """Replace the one that it has."""


class BeginDelivery(Command, frozen=True, gc=False, kw_only=True):
    """A node takes an attempt on itself. Only one gets each, whoever else believes that it leads."""

    project: str
    delivery_id: str
    attempt: int


class EndDelivery(Command, frozen=True, gc=False, kw_only=True):
    """What came of an attempt; PENDING asks for another."""

    project: str
    delivery_id: str
    attempt: int
    status: DeliveryStatus
    result: str
    retry_after_s: float = 0.0
    """How long the receiver asked to be left alone."""


WebhookCommand = (
    AllowWebhooks
    | AddWebhook
    | RemoveWebhook
    | PingWebhook
    | SetWebhookSecret
    | BeginDelivery
    | EndDelivery
)
