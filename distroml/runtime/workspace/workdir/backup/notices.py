"""Messages about a job's files, written to the job's log."""

from __future__ import annotations

import time
from collections.abc import Collection

from distroml.runtime.control.worker_side.console import say

REPEAT_S = 300.0
MAX_NAMED = 5


class Notices:
    """Rate-limits the messages about a persistent problem."""

    def __init__(self) -> None:
        self._quiet_until_s: dict[str, float] = {}

    def say(self, topic: str, text: str) -> None:
        if time.monotonic() >= self._quiet_until_s.get(topic, 0.0):
            self._quiet_until_s[topic] = time.monotonic() + REPEAT_S
            say(f"distroml: {text}")


def log_paths(paths: Collection[str], what: str) -> None:
    """Log ``what`` followed by up to ``MAX_NAMED`` of ``paths``. Does nothing if there are no paths."""
    if paths:
        more = f" and {len(paths) - MAX_NAMED:,} more" if len(paths) > MAX_NAMED else ""
        say(f"distroml: {what}: {', '.join(sorted(paths)[:MAX_NAMED])}{more}")


def log_set_aside(paths: Collection[str], job_id: str) -> None:
    log_paths(paths, f"moved to .set-aside, see 'distroml files {job_id}'")
