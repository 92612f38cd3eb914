"""Progress reports from slow startup and shutdown work, so that timeouts count only stalls."""

from __future__ import annotations

from collections.abc import Callable

_report: Callable[[], None] | None = None


def report_to(report: Callable[[], None]) -> None:
    """Set the process-wide callback that ``advanced`` invokes."""
    global _report
    _report = report


def advanced() -> None:
    """Report a finished unit of work, such as initializing a module or reading a byte range.

    Any thread may call this at any time.
    """
    if _report is not None:
        _report()
