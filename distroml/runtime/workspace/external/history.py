"""What the ranks remember of a run's earlier starts, for the guard in a restarted script (``injected.workdir.unread_saves``). Pure."""

from __future__ import annotations

from msgspec import Struct

from distroml.runtime.control.worker_side.barriers import LARGEST_VALUE

_UNKNOWN, _NO_STEP_YET = 0, 1


class RestartOrders(Struct, frozen=True, kw_only=True):
    """The facts with which a restarted script tells its earlier saves from other files. Times are Unix nanoseconds."""

    run: str
    start: int
    """The number of this start of the script, from 1."""
    began_ns: int
    trained_ns: int
    """The time of the run's first step, or 0 if no rank knows of one."""
    started_over_ns: int
    """The beginning of the start that memory would continue, if that had started over, and else 0."""


class History:
    """One worker's knowledge, encoded so that the largest of all ranks' values is the best informed."""

    def __init__(self) -> None:
        self._generation = 0
        self._trained = _UNKNOWN
        self._outcome = 0

    @property
    def trained_ns(self) -> int:
        return LARGEST_VALUE - self._trained if self._trained > _NO_STEP_YET else 0

    @property
    def started_over_ns(self) -> int:
        return self._outcome // 2 if self._outcome % 2 else 0

    def begin_run(self) -> None:
        self._generation, self._trained = 1, _NO_STEP_YET

    def stepped(self, at_ns: int) -> None:
        """Record the first step of a start. It is the run's first only if all earlier starts were witnessed."""
        if self._trained == _NO_STEP_YET:
            self._trained = LARGEST_VALUE - at_ns

    def started(self, began_ns: int, *, is_over: bool) -> None:
        """Record whether a restarted script has started over, or has resumed from a file."""
        self._outcome = max(self._outcome, 2 * began_ns + is_over)

    def offer(self, generation: int) -> dict[str, int]:
        """Return this worker's values for the barriers before ``generation``."""
        has_missed_a_start = self._trained == _NO_STEP_YET and generation > self._generation + 1
        return {
            "trained": _UNKNOWN if has_missed_a_start else self._trained,
            "outcome": self._outcome,
        }

    def adopt(self, generation: int, trained: int, outcome: int) -> None:
        self._generation, self._trained, self._outcome = generation, trained, outcome
