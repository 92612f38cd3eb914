"""Reports a rank's position, timing and metrics to its agent."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from distroml.model.reports import WorkerPhase
from distroml.runtime.control.messages import MAX_METRIC_NAMES, MetricRecord
from distroml.runtime.control.worker_side.data_waits import DATA_WAIT, WaitMeter
from distroml.runtime.control.worker_side.link import ControlLink, Position
from distroml.runtime.control.worker_side.step_clock import StepClock
from distroml.runtime.training.communication.device import gpu_uuid
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.loop.traffic_meter import TrafficMeter
from distroml.runtime.training.step.context import StepContext
from distroml.runtime.training.step.observer import AttemptObserver


@dataclass(frozen=True, kw_only=True)
class StepTimes:
    """A breakdown of one step's time on this rank."""

    step_s: float
    read_s: float
    waited_s: float
    """The time spent waiting for other ranks."""
    least_waited_s: float
    """The shortest such wait of any rank, one step earlier."""
    data_wait_s: float
    """The time spent waiting for a registered dataset."""
    longest_data_wait_s: float
    """The longest such wait of any rank."""


class ProgressReporter(AttemptObserver):
    """Sends the progress of one generation's training to the agent, whose coordinator watches it for hangs."""

    def __init__(
        self,
        link: ControlLink,
        run: Run,
        context: StepContext,
        total_steps: int | None,
        data_waits: WaitMeter,
    ) -> None:
        self._link, self._run, self._total_steps = link, run, total_steps
        self._group, self._device, self._data_waits = context.group, context.dist.device, data_waits
        self._clock, self._traffic = StepClock(), TrafficMeter(context.group, context.spec)
        self._reads_registered_dataset = False
        self._signs_of_life = 0

    def position(self, *, evaluating: bool = False) -> Position:
        run = self._run
        return Position(
            self._group.generation,
            WorkerPhase.TRAINING,
            run.state.step,
            run.state.epoch,
            self._total_steps,
            self._traffic.added_to(self._clock.timing()),
            evaluating,
            signs_of_life=self._signs_of_life,
            gpu=gpu_uuid(self._device),
            not_finite_step=run.control.losses.first_step,
            state_risk=run.variables.risk,
        )

    def send_position(self, *, evaluating: bool = False) -> None:
        self._link.progress(self.position(evaluating=evaluating))

    def send_metrics(self, record: MetricRecord) -> None:
        """Send a record from rank 0. All ranks store it, so that it can be sent again if rank 0 is lost."""
        self._run.records.append(record)
        self._link.progress(self.position(), (record,) if self._group.rank == 0 else ())

    def count_sign_of_life(self) -> None:
        """Make the next report show progress, although the step number has not changed."""
        self._signs_of_life += 1

    def send_sign_of_life(self) -> None:
        """Report that the rank does not hang, although it repeats a step or waits for a checkpoint."""
        self.count_sign_of_life()
        self.send_position()

    def after_discard(self) -> None:
        self.send_sign_of_life()

    @contextmanager
    def taking_long(self) -> Iterator[None]:
        """Apply an evaluation's time limit to a transfer that may take far longer than any step before it."""
        self.send_position(evaluating=True)
        yield
        self.send_position()

    def measure_data_wait(self) -> float:
        """Return how long the batch that was just read waited for a registered dataset."""
        waited_s = self._data_waits.lap_s()
        self._reads_registered_dataset = waited_s is not None
        return waited_s or 0.0

    def measure_step(
        self, metrics: dict[str, float], samples: int, times: StepTimes
    ) -> dict[str, float]:
        """Record a step's time and traffic, and return ``metrics`` with its duration, throughput and traffic added.

        The data-wait and traffic metrics are omitted if they would exceed ``MAX_METRIC_NAMES``.
        """
        data_wait_s = times.data_wait_s if self._reads_registered_dataset else None
        self._clock.add(
            times.step_s, times.read_s, times.waited_s, times.least_waited_s, data_wait_s
        )
        metrics = metrics | {"step_time": times.step_s, "throughput": samples / times.step_s}
        if self._reads_registered_dataset or times.longest_data_wait_s:
            metrics[DATA_WAIT] = times.longest_data_wait_s
        if len(metrics) > MAX_METRIC_NAMES:
            metrics.pop(DATA_WAIT, None)
        for name, size_bytes in self._traffic.step().items():
            if len(metrics) < MAX_METRIC_NAMES:  # the user's own come first
                metrics.setdefault(name, size_bytes)
        return metrics

    def measure_pause(self, seconds: float) -> None:
        """Count the time between two steps, so that a pause of that length is not mistaken for a hang."""
        self._clock.saw_pause(seconds - (self._data_waits.lap_s() or 0.0))
