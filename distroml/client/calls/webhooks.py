"""Client methods for webhooks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING
from urllib.parse import quote

import msgspec

from distroml.client.calls.base import Calls, NoContent, blocking, new_key

if TYPE_CHECKING:
    from distroml.client import types

_PATH = "/api/webhooks"


class WebhookCalls(Calls):
    """The ``AsyncClient`` methods for webhooks, their deliveries and the allowlist of destinations."""

    async def add_webhook(
        self,
        url: str,
        *,
        project: str | None = None,
        job_id: str | None = None,
        events: Sequence[str] = (),
        key: str | None = None,
    ) -> types.WebhookView:
        """Add a webhook that notifies ``url`` about one job, or about all jobs of a project.

        Args:
            events: the events to send, such as ``job.failed``; default: all except ``job.anomaly``.
        """
        request = {
            "url": url,
            "project": project,
            "job_id": job_id,
            **({"events": events} if events else {}),
        }
        return await self._call(
            "POST", _PATH, body=msgspec.json.encode(request), key=key or new_key()
        )

    async def webhooks(self, *, project: str | None = None) -> types.WebhookList:
        """List webhooks: ``{"webhooks": [...]}``."""
        return await self._call("GET", _PATH, params={"project": project})

    async def remove_webhook(self, webhook_id: str, *, key: str | None = None) -> NoContent:
        """Delete a webhook and its pending notifications."""
        path = f"{_PATH}/{quote(webhook_id, safe='')}"
        return await self._call("DELETE", path, key=key or new_key())

    async def test_webhook(self, webhook_id: str) -> types.QueuedPing:
        """Queue a test notification for a webhook. ``deliveries`` shows the outcome."""
        path = f"{_PATH}/{quote(webhook_id, safe='')}/test"
        return await self._call("POST", path, key=new_key())

    async def deliveries(
        self,
        *,
        project: str | None = None,
        job_id: str | None = None,
        webhook_id: str | None = None,
        limit: int | None = None,
    ) -> types.DeliveryList:
        """List webhook notifications and their delivery status, newest first: ``{"deliveries": [...]}``."""
        params = {"project": project, "job_id": job_id, "webhook_id": webhook_id, "limit": limit}
        return await self._call("GET", f"{_PATH}/deliveries", params=params)

    async def webhook_secret(
        self, *, project: str | None = None, rotate: bool = False
    ) -> types.WebhookSecret:
        """Return the secret that signs a project's notifications. With ``rotate``, generate a new one first."""
        body = msgspec.json.encode({"project": project, "rotate": rotate})
        return await self._call("POST", f"{_PATH}/secret", body=body, key=new_key())

    async def allowed_destinations(self) -> types.AllowedDestinations:
        """Return the allowlist of webhook destinations: ``{"allowed": [...]}``."""
        return await self._call("GET", f"{_PATH}/allowed")

    async def allow_destinations(
        self, *destinations: str, undo: bool = False
    ) -> types.AllowedDestinations:
        """Add host names, addresses or networks to the webhook allowlist, or remove them with ``undo``."""
        body = msgspec.json.encode({"remove" if undo else "add": destinations})
        return await self._call("PATCH", f"{_PATH}/allowed", body=body, key=new_key())


class BlockingWebhookCalls:
    """Synchronous versions of the ``WebhookCalls`` methods, for ``Client``."""

    add_webhook = blocking(WebhookCalls.add_webhook)
    webhooks = blocking(WebhookCalls.webhooks)
    remove_webhook = blocking(WebhookCalls.remove_webhook)
    test_webhook = blocking(WebhookCalls.test_webhook)
    deliveries = blocking(WebhookCalls.deliveries)
    webhook_secret = blocking(WebhookCalls.webhook_secret)
    allowed_destinations = blocking(WebhookCalls.allowed_destinations)
    allow_destinations = blocking(WebhookCalls.allow_destinations)
