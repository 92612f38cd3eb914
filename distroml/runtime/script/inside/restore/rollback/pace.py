"""When a rank's next memory snapshot is due, from what the last ones have cost."""

from __future__ import annotations

import os
import time
from typing import Final

from distroml.errors import DistroMLError
from distroml.runtime.script.inside.restore.rollback import plans

EVERY_VARIABLE: Final = "DISTROML_SNAPSHOT_EVERY"
DEAR_S, DEAR_STEPS = 0.25, 10
"""The CPU time, and the multiple of a step, from which a first snapshot is too dear to repeat only to time it."""
COLD_FACTOR: Final = 2
"""How much longer than later ones a first snapshot is taken to be."""


def interval_in_environment() -> int | None:
    """Return the interval that ``EVERY_VARIABLE`` sets, if any.

    Raises:
        DistroMLError: it is invalid.
    """
    if not (value := os.environ.get(EVERY_VARIABLE, "").strip()):
        return None
    if not value.isdecimal() or int(value) < 1:
        raise DistroMLError(
            f"{EVERY_VARIABLE} is {value!r}; set it to a number of steps from 1 on, or leave it out."
        )
    return int(value)


class Pace:
    """The interval between snapshots, and the times that it is chosen from. It involves no other rank.

    Args:
        every: the interval that the user has set, if any.
    """

    def __init__(self, every: int | None) -> None:
        self.every, self.is_set = every or 1, every is not None
        self._is_measured = False
        self.due_step = self._last_step = 0
        self._last_s = time.monotonic()
        self.charged_s = 0.0
        """How long the script has since waited for the background thread, or digests have taken its time outside of a snapshot."""
        self.blocking_s = 0.0
        """How long taking the last snapshot has held up the script."""
        self.retry_steps = 0
        """The steps until the next attempt while memory is short, and else 0."""

    @property
    def is_known(self) -> bool:
        """Whether the interval is set or measured. Until then, snapshots follow each other closely to be timed."""
        return self.is_set or self._is_measured

    @property
    def is_strict(self) -> bool:
        """Whether the interval is a promise, for which the script waits if the previous snapshot is still under way."""
        return self.is_set or (self._is_measured and self.every == 1)

    @property
    def has_each_step(self) -> bool:
        """Whether a failure is promised to repeat at most one step."""
        return self.every == 1 and self.is_strict

    @property
    def can_afford_one(self) -> bool:
        """Whether enough time has passed since the last snapshot to keep another within the share of the time."""
        return (time.monotonic() - self._last_s) * plans.COST_SHARE >= self.blocking_s

    def set(self, every: int) -> None:
        self.every, self.is_set = every, True

    def start_at(self, step: int) -> None:
        """Measure from now on, and make a snapshot due after the next step."""
        self.count_from(step)
        self.due_step = step + 1

    def count_from(self, step: int) -> None:
        """Begin an interval after an attempt at a snapshot."""
        self._last_step, self._last_s, self.charged_s = step, time.monotonic(), 0.0
        self.due_step = step + max(self.every, self.retry_steps)

    def put_off(self, step: int) -> None:
        self.due_step = step + max(1, (step - self._last_step) // 4)

    def proposal(
        self, step: int, ended_s: float, stalled_s: float, sending_s: float, *, is_warm: bool
    ) -> int | None:
        """Return the interval that this rank needs, or None on all ranks if none is to be chosen now.

        Args:
            ended_s: when ``step`` ended.
            stalled_s: how long the script's work on its device was held up in this interval.
            is_warm: whether the last attempt has taken as long as later ones will.
        """
        steps = step - self._last_step
        if steps <= 0 or not (self.retry_steps or (is_warm and not self.is_set)):
            return None
        step_s = (ended_s - self._last_s - self.charged_s) / steps
        blocking_s = max(self.blocking_s + self.charged_s, stalled_s)
        return plans.interval(blocking_s, sending_s, step_s, self.every)

    def first_proposal(self, step: int, ended_s: float, used_s: float) -> int | None:
        """Return the interval after a first snapshot, which has used ``used_s`` of CPU time, or None on all ranks.

        It is 1, so that the usual cost is known soon, unless those snapshots would cost far more than their steps.
        """
        steps = step - self._last_step
        if steps <= 0 or self.is_set:
            return None
        step_s = (ended_s - self._last_s) / steps
        is_dear = used_s >= max(DEAR_S, DEAR_STEPS * step_s)
        return plans.interval(used_s / COLD_FACTOR, 0.0, step_s, 1) if is_dear else 1

    def adopt(self, every: int) -> None:
        """Follow the largest ``proposal`` of all ranks."""
        if self.retry_steps:  # soon at first, and then within the share of the time
            self.retry_steps = min(self.retry_steps, every)
        else:
            self.every, self._is_measured = every, True
