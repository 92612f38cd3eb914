"""Pure tracking of a script's step and metrics from what it reports, prints and writes.

An optimizer hook shows that a step was made, but not always which one, because a resumed script continues from a step
that only it knows. The sources, best first, are the optimizer's own count, the step at which the loaded file was saved,
and the first step that the script logs.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from enum import IntEnum

from msgspec.structs import replace

from distroml.model.jobs.evidence.warnings import Numerics
from distroml.model.layout.obstacles import Obstacle
from distroml.model.reports import StepTiming
from distroml.runtime.control.messages import MetricRecord
from distroml.runtime.control.worker_side.data_waits import DATA_WAIT
from distroml.runtime.control.worker_side.step_clock import StepClock
from distroml.runtime.script.inside.log import LAST_STEP
from distroml.runtime.script.worker.progress import pipe
from distroml.runtime.script.worker.progress.metrics import Reading
from distroml.runtime.script.worker.progress.metrics.pending import PendingValues
from distroml.runtime.script.worker.progress.saves import SaveTimes
from distroml.runtime.script.worker.progress.warnings.evidence import WarningEvidence

MAX_NAMES = 1024
MAX_SAVES = 32

Saves = dict[int, int]
"""The step of each checkpoint file by its modification time, which survives renames and replication."""


class Source(IntEnum):
    """The origin of a metric. Each name uses its highest-ranked source, since printed values are rounded."""

    LINES = 1
    TENSORBOARD = 2
    LOG = 3


class ScriptProgress:
    """The progress of one rank in one generation.

    Args:
        saves: at which steps the ranks last saved files, as far as a worker saw it.
        restarted: whether the script may resume from an earlier start.
        reports_waits: whether its waits for datasets become a metric; rank 0 reports for all.
    """

    def __init__(
        self, saves: Saves | None = None, *, restarted: bool = False, reports_waits: bool = True
    ) -> None:
        self.step = 0
        self.saves = dict(saves or {})
        self.save_times = SaveTimes()
        self.appended: set[str] = set()
        """The files to which any start of the script has appended."""
        self.appended_again: tuple[str, ...] = ()
        self.resume_step: int | None = None
        """The step from which the script resumed, or None if that is unknown."""
        self.has_loaded = False
        """Whether the script loaded a file with torch before its first step."""
        self.has_ignored_saves = False
        """Whether the script has begun to replace saves that it had not read."""
        self.stepped_s: float | None = None
        """The monotonic time of the script's first step."""
        self.last_step_s: float | None = None
        self.meets_since_s: float | None = None
        self.has_process_group = False
        self.fallback: Obstacle | None = None
        """The first obstacle for which the script has disabled recovery in place."""
        self.reported: dict[str, int] = {}
        """The highest step of each metric."""
        self._repeated: Mapping[str, int] = {}
        self._has_caught_up = False
        self.counted = False
        """Whether every step is reported, rather than inferred from the script's metrics."""
        self.timing: StepTiming | None = None
        self.latest: dict[str, float] = {}
        self.warnings = WarningEvidence()
        self.is_python = False
        """Whether any interpreter of the script has loaded the reporting hooks."""
        self._restarted = restarted
        self._met = False
        self._stepping: set[int] = set()
        self._clock = StepClock()
        self._sources: dict[str, Source] = {}
        self._calls: dict[str, int] = {}
        self._pending = PendingValues()
        self._reports_waits = reports_waits
        self._waited_s: float | None = None
        """The wait for registered datasets not yet attributed to a step, or None if the script reads none."""
        self._followed_s: float | None = None

    @property
    def alone(self) -> bool:
        """Whether the script is known not to have connected to the other ranks."""
        return self.is_python and not self._met

    def learn(self, saves: Saves) -> None:
        """Merge ``saves`` into the known checkpoint steps, retaining the newest ``MAX_SAVES``."""
        self.saves = dict(sorted((self.saves | saves).items())[-MAX_SAVES:])

    def continues(self, before: ScriptProgress, *, survived: bool) -> None:
        """Carry over the previous generation's progress, for a survivor or a replacement process that replays its step."""
        self.latest, self.reported = dict(before.latest), dict(before.reported)
        self._sources = dict(before._sources)
        if survived:
            self.step = before.step
        else:
            self._repeated = before.reported

    def forget_metrics(self) -> None:
        """Discard the pending metrics, which a replacement process logged before reaching its resume point.

        In the history they would hide all steps in between.
        """
        self._pending = PendingValues()

    def waited(self, lap_s: float | None) -> None:
        """Add the time that the script has waited for registered datasets since the last call."""
        if lap_s is not None:
            self._waited_s = (self._waited_s or 0.0) + lap_s

    def apply_messages(self, messages: Iterable[pipe.News], now_s: float) -> None:
        """Update the progress from the messages of the script's processes."""
        for message in messages:
            match message:
                case pipe.Stepped():
                    self._on_step(message)
                case pipe.Counted(step=step, has_stepped=False):
                    self.step = self.resume_step = step
                case pipe.Counted(monotonic_s=at_s, step=step):
                    self.step, self.counted = step, True
                    self.stepped_s = self.stepped_s or at_s
                    self._record_step_time(self.last_step_s, at_s)
                    self.last_step_s = at_s
                case pipe.Logged(step=step, name=name, value=value):
                    self._add(Source.LOG, step, {name: value}, now_s)
                case pipe.Appends(path=path, is_old=is_old):
                    if is_old and path in self.appended and self._restarted:
                        self.appended_again = (*self.appended_again, path)[:MAX_SAVES]
                    if len(self.appended) < MAX_NAMES:
                        self.appended.add(path)
                case pipe.Checked():
                    self.warnings.checked(message, self.step, now_s)
                case pipe.Paced():
                    self.warnings.paced(message)
                case pipe.CaughtUp():
                    self._has_caught_up = True
                case pipe.Started():
                    self.is_python = True
                case pipe.FallsBack(obstacle=obstacle, step=step):
                    if step and not self.fallback:  # the loop's last report may be steps behind
                        self.follow(step, now_s)
                    self.fallback = self.fallback or pipe.received(obstacle)
                case pipe.Notice(is_due=True) | pipe.NoticeIsDue(is_due=True):
                    self.has_ignored_saves = True
                case pipe.Meets():
                    self.has_process_group, self.meets_since_s = True, now_s
                case pipe.Met():
                    self._met, self.meets_since_s = True, None
                case pipe.Trains(at_ns=at_ns):
                    self.save_times.first_step(at_ns)
                case pipe.SaveBegins(at_ns=at_ns, step=step):
                    self.save_times.begin(at_ns, step or self.step or None)
                case pipe.SaveEnds(at_ns=at_ns):
                    self.save_times.end(at_ns)
                case pipe.Declared(at_ns=at_ns, step=step):
                    self.save_times.declare(at_ns, step or self.step or None)
                case pipe.Saved(modified_ns=modified_ns, step=step) if step or self.counted:
                    self.learn({modified_ns: step or self.step - message.steps_ago})
                case pipe.Loaded(modified_ns=modified_ns) if not self.counted:
                    self.has_loaded = True
                    self.resume_step = self.saves.get(modified_ns, self.resume_step)
                case _ if isinstance(message, pipe.Comparison):
                    self.warnings.comparisons.apply(message, now_s)
        self.timing = self._clock.timing()

    def read(self, source: Source, readings: Iterable[Reading], now_s: float) -> None:
        """Add metrics that were parsed from the script's output or TensorBoard files."""
        for reading in readings:
            if reading.step is None or 0 <= reading.step <= LAST_STEP:
                self._add(source, reading.step, reading.values, now_s)

    def follow(self, step: int, stepped_s: float | None) -> None:
        """Adopt the step of a loop that counts steps itself, such as ``distroml.elastic``.

        Args:
            stepped_s: the current time, or None if the loop has made no step in this generation.
        """
        new_steps = step - self.step
        self.step, self.counted, self._met, self._restarted = step, True, True, False
        self.stepped_s = self.stepped_s or stepped_s
        if stepped_s is not None and (new_steps > 0 or self._followed_s is None):
            self._record_step_time(self._followed_s, stepped_s, new_steps)
            self._followed_s = stepped_s

    def with_waits(self, timing: StepTiming | None) -> StepTiming | None:
        """Return a loop's own step timing with the dataset waits added, which the loop does not measure."""
        own = self._clock.timing()
        if timing is None or own is None or own.data_wait_s is None:
            return timing
        return replace(
            timing,
            data_s=own.data_wait_s,
            data_wait_s=own.data_wait_s,
            compute_s=max(0.0, timing.compute_s - own.data_wait_s),
            slowest_s=min(timing.slowest_s, own.slowest_s),
        )

    def numerics(self, now_s: float) -> Numerics | None:
        """Return what is known about the script's losses and weights."""
        return self.warnings.numerics(now_s, self.timing.step_s if self.timing else 0.0)

    def records(self, at: float) -> list[MetricRecord]:
        """Return the metric records collected since the last call."""
        pending, self._pending = self._pending, PendingValues()
        return pending.records(at)

    def _on_step(self, message: pipe.Stepped) -> None:
        # Processes that a script has started itself make each step together.
        together = bool(self._stepping) and message.pid not in self._stepping
        self._stepping = {message.pid, *self._stepping} if together else {message.pid}
        if together:
            return
        if not self.counted:
            self.counted, self.stepped_s = True, message.monotonic_s
            # After a resume, step 1 may come from a fresh optimizer.
            if message.step and (message.step > 1 or self.resume_step is None):
                self.resume_step = message.step - 1
            self.step = self.resume_step or 0
        self.step += 1
        self._record_step_time(self.last_step_s, message.monotonic_s)
        self.last_step_s = message.monotonic_s

    def _record_step_time(self, began_s: float | None, ended_s: float, steps: int = 1) -> None:
        """Attribute a time interval, and the dataset waits that fit into it, to the last ``steps`` steps."""
        lasted_s = math.inf if began_s is None else max(0.0, ended_s - began_s)
        steps = 1 if began_s is None else steps
        wait_s = None
        if self._waited_s is not None:
            wait_s = min(self._waited_s, lasted_s) / steps
            self._waited_s = max(0.0, self._waited_s - lasted_s)
            if self._reports_waits and DATA_WAIT not in self._sources:  # the script may know better
                self._pending.add(self.step, DATA_WAIT, wait_s)
        if began_s is not None:
            self._clock.add(lasted_s / steps, 0.0, 0.0, 0.0, wait_s)

    def _add(
        self, source: Source, step: int | None, values: Mapping[str, float], now_s: float
    ) -> None:
        if step is not None:
            self._on_named(step, now_s)
        for name, value in values.items():
            known = self._sources.get(name)
            if source < (known or source) or (known is None and len(self._sources) >= MAX_NAMES):
                continue
            metric_step = self._present_step(name) if step is None else step
            if self._is_repeated(source, name, metric_step):
                continue
            if source != known or metric_step >= self.reported[name]:
                self._sources[name], self.latest[name], self.reported[name] = (
                    source,
                    value,
                    metric_step,
                )
            elif step is None:  # a current value, although the script has logged higher steps
                self.latest[name] = value
            self._pending.add(metric_step, name, value)
            self.warnings.logged(name, metric_step, value)

    def _is_repeated(self, source: Source, name: str, step: int) -> bool:
        """Return whether a metric value is a duplicate from a replacement process's setup or replayed step.

        Output and files are read with a delay, so for those sources only a higher step shows that it has caught up.
        """
        last = self._repeated.get(name)
        if last is None or self.reported[name] > last:
            return False
        return step == last if source is Source.LOG and self._has_caught_up else step <= last

    def _on_named(self, step: int, now_s: float) -> None:
        if not self.counted:
            self.step = max(self.step, step)
            self.stepped_s = self.stepped_s or now_s
        elif self._restarted and self.resume_step is None:
            self.step = max(self.step, step)

    def _present_step(self, name: str) -> int:
        """Return the step for a value without one: the current step, or a per-metric counter if there is none."""
        if self.step or self.counted:
            return self.step
        self._calls[name] = self._calls.get(name, -1) + 1
        return self._calls[name]
