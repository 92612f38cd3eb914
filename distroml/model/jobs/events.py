"""Events that notify subscribers of changes to the replicated state."""

from __future__ import annotations

from typing import Any

from msgspec import Struct


class Event(Struct, frozen=True, gc=False, kw_only=True):
    """One state change that applying a command emits, for streams, logs and metrics."""

    index: int
    at: float
    type: str
    job_id: str | None = None
    node: str | None = None
    data: dict[str, Any] = {}
