"""Splits a rank's steps into its own time and its wait for other ranks, and sums up stretches of steps."""

from __future__ import annotations

import time
from collections import namedtuple

from .stopwatch import Stopwatch

FIRST_STEPS = 3
"""The steps that are left out, since they compile, allocate and fill queues."""
STRETCH_STEPS, STRETCH_S = 10, 2.5
"""The least length of a stretch."""
MAX_STEPS = 512
"""The most steps that are kept of one stretch."""

SHORT_S, BURST_STEPS, REST_S = 0.05, 3, 0.3
"""Short steps on a CPU are timed in bursts, with rests between them. A stretch still has enough steps in its least time."""

Step = namedtuple("Step", "step_s own_s loading_s computing_s")


def summary_of(steps: list[Step]) -> list[float]:
    """Return the times of a ``Pace`` for a stretch. Quartiles ignore the steps that evaluate, save or log."""
    step_s, own_s, loading_s, computing_s = map(sorted, zip(*steps))
    waiting_s = sorted(step.step_s - step.own_s for step in steps)
    low, middle = len(steps) // 4, len(steps) // 2
    medians = step_s[middle], own_s[middle], loading_s[middle], computing_s[middle]
    return [round(seconds, 6) for seconds in (*medians, own_s[low], waiting_s[low])]


class Pace:
    """The stopwatches of the training thread, and the steps of the present stretch."""

    def __init__(self) -> None:
        self.backward, self.collectives, self.loader = Stopwatch(), Stopwatch(), Stopwatch()
        self.loading_share = 0.0
        """The share of the last step that was spent in a data loader."""
        self.is_timing = True
        """Whether the present step is timed."""
        self.due_s = 0.0
        """The time before which ``stepped`` need not be called."""
        self._count = self._short_count = 0
        self._steps: list[Step] = []
        self._began_s = self._stepped_s = self._cpu_s = 0.0

    def stepped(self, *, is_on_gpu: bool, has_starved: bool) -> list[float] | None:
        """End a step, and return the summary of the stretch that it completes, if any.

        Args:
            has_starved: whether the GPU had run out of work before this step's backward pass.
        """
        if (now_s := time.monotonic()) < self.due_s:
            return None
        cpu_s = time.thread_time()
        step_s, used_s = now_s - self._stepped_s, cpu_s - self._cpu_s
        self._stepped_s, self._cpu_s = now_s, cpu_s
        backward_s, backward_cpu_s = self.backward.lap()
        collectives_s, collectives_cpu_s = self.collectives.lap()
        loading_s, loading_cpu_s = self.loader.lap()
        if not self.is_timing:
            self.is_timing = True
            return None
        self.loading_share = loading_s / step_s if step_s else 0.0
        self._count += 1
        if self._count <= FIRST_STEPS:
            self._began_s = now_s
            return None
        if is_on_gpu:  # the CPU runs ahead, so that its other times say nothing
            step = Step(step_s, loading_s * has_starved, loading_s * has_starved, 0.0)
        else:  # DDP and FSDP wait in native code, during the backward pass
            own_s = step_s - collectives_s - (backward_s - backward_cpu_s)
            computing_s = used_s - loading_cpu_s - collectives_cpu_s
            step = Step(step_s, max(0.0, own_s), loading_s, max(0.0, computing_s))
            self._short_count = self._short_count + 1 if step_s < SHORT_S else 0
            if self._short_count == BURST_STEPS:
                self._short_count, self.is_timing, self.due_s = 0, False, now_s + REST_S
        if len(self._steps) < MAX_STEPS:
            self._steps.append(step)
        if len(self._steps) < STRETCH_STEPS or now_s - self._began_s < STRETCH_S:
            return None
        steps, self._steps, self._began_s = self._steps, [], now_s
        return summary_of(steps)
