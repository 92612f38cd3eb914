"""What a command has changed, for those who follow."""

from __future__ import annotations

from typing import Any

from msgspec import Struct


class Event(Struct, frozen=True, gc=False, kw_only=True):
    """What leaves ``apply``: one change, for streams, logs and metrics."""

    index: int
    at: float
    type: str
    job_id: str | None = None
    node: str | None = None
    data: dict[str, Any] = {}
