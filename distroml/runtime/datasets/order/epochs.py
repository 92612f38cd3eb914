"""Maps steps to epochs for data whose length is unknown until it is exhausted."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping
from typing import Any

from msgspec import Struct

from distroml.model.reports import DataCursor

MAX_KEPT_ENDS = 1024
"""The maximum number of recorded epoch ends. Older ones are not needed, as runs resume from recent checkpoints."""
_ENDS, _FORGOTTEN = "epoch_ends", "epochs_forgotten"


class EpochEnds(Struct, frozen=True):
    """The steps at which epochs ended."""

    steps: tuple[int, ...] = ()
    """Steps completed at the end of each epoch, in order."""
    forgotten: int = 0
    """The number of earlier epochs whose ends were dropped from ``steps``."""

    def add(self, steps_done: int) -> EpochEnds:
        """Return a copy with an epoch end after ``steps_done`` steps. Idempotent."""
        if self.steps and steps_done <= self.steps[-1]:
            return self
        steps = (*self.steps, steps_done)
        excess = max(0, len(steps) - MAX_KEPT_ENDS)
        return EpochEnds(steps[excess:], self.forgotten + excess)

    def cursor(self, step: int) -> DataCursor:
        """Return the position at which reading resumes after ``step`` completed steps.

        Raises:
            IndexError: the step belongs to an epoch that is no longer recorded.
        """
        place = bisect_right(self.steps, step)
        if place == 0 and self.forgotten:
            raise IndexError(f"step {step} is of an epoch before the last {MAX_KEPT_ENDS}")
        begin = self.steps[place - 1] if place else 0
        return DataCursor(epoch=self.forgotten + place, batch=step - begin)

    def values(self) -> dict[str, Any]:
        """Serialize the epoch ends as a dict of plain values, which is empty before the first epoch ends."""
        return {_ENDS: list(self.steps), _FORGOTTEN: self.forgotten} if self.steps else {}

    @classmethod
    def of(cls, values: Mapping[str, Any]) -> EpochEnds:
        """Restore epoch ends from the output of ``values``."""
        return cls(tuple(values.get(_ENDS, ())), values.get(_FORGOTTEN, 0))
