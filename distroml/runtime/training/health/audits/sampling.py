"""Chooses the steps to audit, deterministically from the job's seed."""

from __future__ import annotations

import hashlib


def next_audited(step: int, every_n_steps: int, seed: int) -> int:
    """Return the first audited step from ``step`` on.

    Each window of ``every_n_steps`` has one at a pseudorandom position, so that a periodic fault cannot evade audits.
    """
    window = (step - 1) // every_n_steps
    drawn = _drawn(window, every_n_steps, seed)
    return drawn if drawn >= step else _drawn(window + 1, every_n_steps, seed)


def _drawn(window: int, every_n_steps: int, seed: int) -> int:
    digest = hashlib.sha256(repr((seed, "audit", window)).encode()).digest()
    return window * every_n_steps + 1 + int.from_bytes(digest[:8], "big") % every_n_steps
