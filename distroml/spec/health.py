"""``Health``: how a job looks for failures that do not crash, and what it does about them."""

from __future__ import annotations

from msgspec import Struct


class Health(Struct, frozen=True, gc=False, forbid_unknown_fields=True, kw_only=True):
    """Checks for corruption, divergence and slow ranks."""
