"""Breaks a rank's step time down into data loading, computation, communication and idle time."""

from __future__ import annotations

from collections import deque

from distroml.model.reports import StepTiming

_SHARE = 0.1
"""Weight of the newest step in the moving means."""
SLOWEST_OF = 64
"""The window of ``StepTiming.slowest_s``, in steps."""


class StepClock:
    """Exponential moving averages of the phases of a step."""

    def __init__(self) -> None:
        self._means: list[float] | None = None
        self._recent: deque[float] = deque(maxlen=SLOWEST_OF)
        self._reads_registered = False

    def add(
        self,
        step_s: float,
        data_s: float,
        waited_s: float,
        least_waited_s: float,
        data_wait_s: float | None = None,
    ) -> None:
        """Record a step of ``step_s`` seconds, with ``data_s`` spent reading and ``waited_s`` in exchanges.

        Args:
            least_waited_s: the shortest wait of any rank, from the previous step. It is taken as the cost of
                communication, and the rest of ``waited_s`` as idle time.
            data_wait_s: the wait for registered datasets, if any are read. It does not reflect how long steps take, so
                ``slowest_s`` excludes it.
        """
        communication_s = min(waited_s, least_waited_s)
        self._reads_registered |= data_wait_s is not None
        data_wait_s = min(step_s, data_wait_s or 0.0)  # a loader's processes also wait in between
        data_s = max(data_s, data_wait_s)
        parts = [
            step_s,
            data_s,
            max(0.0, step_s - data_s - waited_s),
            communication_s,
            waited_s - communication_s,
            data_wait_s,
        ]
        self._recent.append(step_s - data_wait_s)
        if self._means is None:
            self._means = parts
        else:
            self._means = [
                mean + _SHARE * (part - mean) for mean, part in zip(self._means, parts, strict=True)
            ]

    def saw_pause(self, seconds: float) -> None:
        """Record a pause between two steps (evaluation, copying a checkpoint), so that it is not
        mistaken for a hang."""
        if self._recent:
            self._recent[-1] += seconds

    def timing(self) -> StepTiming | None:
        """Return the current averages, or None before the first step."""
        if self._means is None:
            return None
        step_s, data_s, compute_s, communication_s, idle_s, data_wait_s = (
            round(mean, 6) for mean in self._means
        )
        return StepTiming(
            step_s=step_s,
            data_s=data_s,
            compute_s=compute_s,
            communication_s=communication_s,
            idle_s=idle_s,
            slowest_s=round(max(self._recent), 6),
            data_wait_s=data_wait_s if self._reads_registered else None,
        )
