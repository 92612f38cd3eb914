"""Decides after which steps the state is copied to host memory."""

from __future__ import annotations

import math
from typing import Literal, NamedTuple

SMALL_STATE_BYTES = 64 * 2**20
"""A state up to this size is copied after every step, which takes about ten milliseconds at most."""
TIME_SHARE = 0.02
"""The share of the steps' time that copies of a larger state may take."""
MAX_INTERVAL = 1000


class CopyPolicy(NamedTuple):
    every: int | None
    """The steps between two copies; None: ``CopySchedule`` chooses them by time."""
    reason: str = ""
    """What the log says of a large state. It is empty if the script has chosen for itself."""


def choose_copies(
    asked: int | Literal["auto"] | None, *, on_gpu: bool, may_leave_early: bool
) -> CopyPolicy:
    """Decide how often the state is copied.

    On a GPU a copy can take longer than a step, and few failures fall into the update, where they cost steps. On a CPU it is the
    other way round. A loop that is left after an update saves its last copy, which the script may take for its result.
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
    """Spaces the copies of one process by how long they and the steps take.

    Args:
        every: the script's own interval, in steps.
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
        self._steps += 1
        self._steps_s += seconds

    def copied(self, size_bytes: int, seconds: float) -> None:
        self._copies += 1
        # The first copy also allocates and pins its memory, so its time says little.
        counts = self._copies > 1 and size_bytes > SMALL_STATE_BYTES
        self._copy_s = seconds if counts else 0.0
        self._steps, self._steps_s = 0, 0.0

    def copy_always(self) -> None:
        """Make a copy due after every step from now on."""
        self.is_automatic, self._every = False, 1
