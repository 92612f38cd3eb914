"""The body and signature of a notification, following the Standard Webhooks specification.

Receivers can therefore check it with that project's libraries, as our tests do.
"""

from __future__ import annotations

import base64
import hmac
from collections.abc import Iterable
from datetime import UTC, datetime
from secrets import token_bytes

import msgspec

from distroml.model.webhooks import Delivery, Occasion
from distroml.runtime.integrations.webhooks.chats import Chat, message_for

SECRET_PREFIX = "whsec_"
SECRET_BYTES = 32


def new_secret() -> str:
    """Generate a random webhook signing secret."""
    return SECRET_PREFIX + base64.b64encode(token_bytes(SECRET_BYTES)).decode()


def body_of(delivery: Delivery, chat: Chat | None) -> bytes:
    """Serialize a notification, in a chat service's format if ``chat`` is set. Every attempt gets identical bytes."""
    if chat:
        return msgspec.json.encode(message_for(chat, _sentence(delivery)))
    return msgspec.json.encode(
        {
            "type": delivery.event,
            "timestamp": datetime.fromtimestamp(delivery.created_at, UTC),
            "text": _sentence(delivery),
            "data": delivery.job or {},
        }
    )


def headers_of(delivery_id: str, body: bytes, secrets: Iterable[str], now: float) -> dict[str, str]:
    """Return the HTTP headers for one delivery attempt, with a signature for each secret."""
    timestamp = str(int(now))
    signed = f"{delivery_id}.{timestamp}.".encode() + body
    keys = (base64.b64decode(secret.removeprefix(SECRET_PREFIX)) for secret in secrets)
    signatures = (base64.b64encode(hmac.digest(key, signed, "sha256")).decode() for key in keys)
    return {
        "Content-Type": "application/json",
        "User-Agent": "distroml",
        "webhook-id": delivery_id,
        "webhook-timestamp": timestamp,
        "webhook-signature": " ".join(f"v1,{signature}" for signature in signatures),
    }


def _sentence(delivery: Delivery) -> str:
    job = delivery.job
    if job is None:
        return "This is a test of a DistroML webhook."
    phrases = {
        Occasion.RECOVERED.value: "has recovered from",
        Occasion.ANOMALY.value: "has an anomaly",
    }
    phrase = phrases.get(delivery.event, f"is {job.outcome}")
    return f"Job {job.name} ({job.job_id}) {phrase}: {job.reason}"
