"""Lets long work at a worker's start or end say that it advances, so that only a standstill counts toward a timeout."""

from __future__ import annotations

from collections.abc import Callable

_report: Callable[[], None] | None = None


def report_to(report: Callable[[], None]) -> None:
    """Set what ``advanced`` calls in this process."""
    global _report
    _report = report


def advanced() -> None:
    """Report a finished part, such as an initialized module or a range that was read or hashed. Any thread may call it, at any time."""
    if _report is not None:
        _report()
