"""Backoff for failed store requests, and when to give up."""

from __future__ import annotations

from email.utils import parsedate_to_datetime

MAX_ATTEMPTS = 8
MAX_RETRY_S = 30.0
"""No retry starts once a request has been failing for this long."""
FIRST_PAUSE_S = 0.1
MAX_PAUSE_S = 5.0
NAME_PAUSE_S = 1.0
"""The least pause after HTTP 429 or a conflict, since Google and Cloudflare allow one write per second and name."""
LEAST_BYTES_PER_S = 512 * 1024
"""Minimum transfer rate. An attempt times out after ``ATTEMPT_S`` plus its duration at this rate."""
ATTEMPT_S = 30.0
COMPLETION_S = 600.0
"""How long a server may take to join the parts of a large file."""
COMPLETION_SILENCE_S = 120.0
"""How long a server may be silent while it joins parts.

AWS sends whitespace meanwhile. With other servers, this timeout is the only way to detect a dead connection.
"""


def pause_s(
    attempt: int, elapsed_s: float, asked_s: float, chance: float, work_s: float = 0.0
) -> float | None:
    """Return the backoff in seconds after ``attempt`` failed attempts, or None to give up.

    Args:
        elapsed_s: the time since the first attempt started.
        asked_s: the delay that the server requested with ``Retry-After``, or 0.
        chance: random jitter from 0 to 1, so that clients do not retry in lockstep.
        work_s: how long the server may work on the request.
    """
    if attempt >= MAX_ATTEMPTS:
        return None
    usual_s = min(MAX_PAUSE_S, FIRST_PAUSE_S * 2.0 ** (attempt - 1)) * (0.5 + chance / 2)
    pause = max(asked_s, min(MAX_PAUSE_S, asked_s + usual_s))
    return pause if elapsed_s + pause <= MAX_RETRY_S + work_s else None


def attempt_timeout_s(size_bytes: int) -> float:
    """Return the timeout for one attempt to transfer ``size_bytes``."""
    return ATTEMPT_S + size_bytes / LEAST_BYTES_PER_S


def asked_wait_s(retry_after: str, now: float) -> float:
    """Parse a ``Retry-After`` header (a number or a date) into seconds; return 0 if it is invalid.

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
