"""Formats and parses the log lines that carry a worker's memory estimate.

The agent stores the host memory estimate to explain an OOM kill, which the worker cannot report.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

_INFO, _WARNING = "distroml: {} memory: ", "distroml: warning: {} memory may run out. "


class MemoryNote(NamedTuple):
    """A human-readable memory estimate, and whether it warns that memory may run out."""

    text: str
    is_warning: bool

    def line(self, *, of_gpu: bool) -> str:
        prefix = _WARNING if self.is_warning else _INFO
        return prefix.format("GPU" if of_gpu else "host") + self.text


def host_note_in(lines: Iterable[str]) -> MemoryNote | None:
    """Find the estimate of host memory among lines of a worker's log."""
    info, warning = _INFO.format("host"), _WARNING.format("host")
    for line in lines:
        if line.startswith((info, warning)):
            text = line.removeprefix(info).removeprefix(warning)
            return MemoryNote(text, line.startswith(warning))
    return None


def explain_kill(error: str, note: MemoryNote | None) -> str:
    """Return the error for an external SIGKILL, adding the estimate if memory is the likely cause."""
    if note is not None and error.startswith("out of memory"):
        return f"{error}. {note.text}"
    if note is not None and note.is_warning and not error:
        return f"killed by SIGKILL, probably because its host was out of memory. {note.text}"
    return error
