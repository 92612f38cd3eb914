"""Backoff for failed store requests, and when to give up. Pure."""

from __future__ import annotations

from email.utils import parsedate_to_datetime

MAX_ATTEMPTS = 8
MAX_RETRY_S = 30.0
"""No retry starts once a request has been failing for this long."""
FIRST_PAUSE_S = 0.1
MAX_PAUSE_S = 5.0
LEAST_BYTES_PER_S = 512 * 1024
"""A part or range that arrives slower than this (and ``ATTEMPT_S``) is tried again."""
ATTEMPT_S = 30.0
COMPLETION_S = 600.0
"""How long a server may take to join the parts of a large file."""
COMPLETION_SILENCE_S = 120.0
"""How long the server may stay silent meanwhile. AWS sends whitespace; with others a dead
connection cannot be detected."""


def pause_s(
    attempt: int, elapsed_s: float, asked_s: float, chance: float, work_s: float = 0.0
) -> float | None:
    """The wait after so many attempts; None: give up.

    Args:
        elapsed_s: since the first attempt began.
        asked_s: what the server asked for (``Retry-After``), 0 where it did not.
        chance: random jitter from 0 to 1, so that clients do not retry in lockstep.
        work_s: how long the server may work on the request.
    """
    if attempt >= MAX_ATTEMPTS:
        return None
    usual_s = min(MAX_PAUSE_S, FIRST_PAUSE_S * 2.0 ** (attempt - 1)) * (0.5 + chance / 2)
    pause = max(asked_s, usual_s)
    return pause if elapsed_s + pause <= MAX_RETRY_S + work_s else None


def attempt_timeout_s(size_bytes: int) -> float:
    """How long one attempt to move so many bytes may take."""
    return ATTEMPT_S + size_bytes / LEAST_BYTES_PER_S


def asked_wait_s(retry_after: str, now: float) -> float:
    """Seconds that a ``Retry-After`` header asks for: a number or a date; 0 if it is invalid.

    Args:
        now: Unix seconds.
    """
    try:
        return max(0.0, float(retry_after))
    except ValueError:
        pass
    try:
        return max(0.0, parsedate_to_datetime(retry_after).timestamp() - now)
    except (ValueError, TypeError, OverflowError):
        return 0.0
