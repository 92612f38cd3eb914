"""Decides after which steps the state is copied to host memory."""

from __future__ import annotations

import math
from typing import Literal, NamedTuple

SMALL_STATE_BYTES = 64 * 2**20
"""The largest state that is always copied after every step, which takes about 10 ms at most."""
TIME_SHARE = 0.02
"""The share of the steps' time that copies of a larger state may take."""
MAX_INTERVAL = 1000


class CopyPolicy(NamedTuple):
    """The interval at which the state is copied to host memory, and the reason for it."""

    every: int | None
    """The number of steps between copies, or None to let ``CopySchedule`` choose it from timings."""
    reason: str = ""
    """The explanation that is logged for a large state. It is empty if the script set ``copy_every``."""


def choose_copies(
    asked: int | Literal["auto"] | None, *, on_gpu: bool, may_leave_early: bool
) -> CopyPolicy:
    """Decide how often the state is copied to host memory. ``asked`` is the script's ``copy_every``, if set.

    On a GPU a copy can take longer than a step, and few failures occur during the optimizer update, where they cost
    steps. On a CPU the opposite holds. A loop that may exit early is copied every step, because it saves its last copy,
    which the script may treat as its result.
    """
    if asked is not None:
        return CopyPolicy(None if asked == "auto" else asked)
    price = "a failure during an update then repeats the steps since the last copy"
    if on_gpu and not may_leave_early:
        return CopyPolicy(
            None,
            f"the state is copied from the GPU only now and then, to keep steps fast; {price}. To lose no step, give "
            "distroml.elastic copy_every=1",
        )
    why = (
        "since the loop may be left early and then saves its last copy"
        if on_gpu
        else "so that no failure costs one"
    )
    return CopyPolicy(
        1,
        f'the state is copied after every step, {why}. For faster steps, give distroml.elastic copy_every="auto"; {price}',
    )


class CopySchedule:
    """Schedules one process's state copies from the measured durations of copies and steps.

    Args:
        every: a fixed interval in steps, or None to choose it automatically.
    """

    def __init__(self, every: int | None) -> None:
        self.is_automatic = every is None
        self._every = every
        self._copies = self._steps = 0
        self._copy_s = self._steps_s = 0.0

    @property
    def interval(self) -> int:
        """The number of steps from the last copy to the next one."""
        if self._every is not None:
            return self._every
        if not (self._copy_s and self._steps_s):
            return 1
        step_s = self._steps_s / self._steps
        return min(MAX_INTERVAL, math.ceil(self._copy_s / (TIME_SHARE * step_s)))

    @property
    def is_due(self) -> bool:
        return self._steps >= self.interval

    def stepped(self, seconds: float) -> None:
        """Record the duration of a finished step."""
        self._steps += 1
        self._steps_s += seconds

    def copied(self, size_bytes: int, seconds: float) -> None:
        """Record the size and duration of a copy, and start a new interval."""
        self._copies += 1
        # The first copy also allocates and pins its memory, so its duration is not representative.
        counts = self._copies > 1 and size_bytes > SMALL_STATE_BYTES
        self._copy_s = seconds if counts else 0.0
        self._steps, self._steps_s = 0, 0.0

    def copy_always(self) -> None:
        """Make a copy due after every step from now on."""
        self.is_automatic, self._every = False, 1
