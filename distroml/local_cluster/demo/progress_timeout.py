"""The demo's timeout, which tolerates a slow machine as long as it makes progress."""

from __future__ import annotations

import asyncio
from typing import Protocol

NO_PROGRESS_S = 120.0


class Deadline(Protocol):
    """A deadline that can be moved, such as the result of ``asyncio.timeout``."""

    def reschedule(self, when: float | None) -> None:
        """Move the deadline."""


class ProgressTimeout:
    """A timeout that restarts whenever the demo enters a new phase or the job reaches a new highest step.

    Repeated steps do not count, so a job that keeps restarting at the same step times out too.
    """

    def __init__(self, deadline: Deadline) -> None:
        self._deadline = deadline
        self._step = 0

    def renew(self) -> None:
        """Restart the timeout."""
        self._deadline.reschedule(asyncio.get_running_loop().time() + NO_PROGRESS_S)

    def reached(self, step: int) -> None:
        """Record the job's current step, and restart the timeout if it is the highest so far."""
        if step > self._step:
            self._step = step
            self.renew()
