"""One rank that computes all logical shards of a job, with stand-ins for its agent and for what saves checkpoints."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Any

from distroml.common import step_ranges
from distroml.model.reports import DataCursor, Marks, WorkerOutcome
from distroml.runtime.control.messages import (
    Arrive,
    CheckpointHere,
    FromWorker,
    Join,
    MetricRecord,
    NeedCheckpoint,
    Released,
)
from distroml.runtime.control.worker_side.barriers import WorkerBarriers
from distroml.runtime.control.worker_side.data_waits import DataWaits
from distroml.runtime.control.worker_side.file_requests import Supply
from distroml.runtime.control.worker_side.link import ControlLink, Position
from distroml.runtime.training.batches.indexed import BatchSource, LocalBatch, Ranks
from distroml.runtime.training.checkpointing.checkpointer import Checkpointer
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.loop.step_runner import StepRunner
from distroml.runtime.training.loop.training import Training
from distroml.runtime.training.recovery.sharded_digest import gathered_digest
from distroml.runtime.training.state.train_state import StateBlob
from distroml.runtime.training.step.observer import StepObserver
from distroml.runtime.training.step.stop_request import STOP
from distroml.runtime.worker.membership import Membership
from distroml.runtime.worker.prepared import Prepared
from distroml.spec import JobSpec


class NoAgent(ControlLink):
    """A control link without an agent, which responds locally and passes metrics to ``on_record``."""

    def __init__(self, on_record: Callable[[MetricRecord], None]) -> None:
        self._on_record = on_record
        self.meetings, self.supply = WorkerBarriers(self.send), Supply(self.send)
        self.data_waits = DataWaits()

    def send(self, message: FromWorker) -> None:
        if isinstance(message, Arrive):
            self.meetings.take(
                Released(generation=message.generation, name=message.name, value=message.value)
            )
        elif isinstance(message, NeedCheckpoint):
            self.supply.take(CheckpointHere(number=message.number))

    def progress(self, position: Position, records: Sequence[MetricRecord] = ()) -> None:
        for record in records:
            self._on_record(record)

    def retell(self, records: Sequence[MetricRecord]) -> None:
        """Do nothing, because a replay has no earlier generation."""

    def phase(self, position: Position, marks: Marks | None = None) -> None:
        """Do nothing, because no agent tracks a replay's phase."""


class Digests(Checkpointer):
    """A checkpointer that records the state digests at ``steps`` instead of saving."""

    def __init__(self, group: RankGroup, steps: Collection[int]) -> None:
        self._group, self._steps = group, steps
        self.by_step: dict[int, str] = {}

    @property
    def busy(self) -> bool:
        return False

    def make_room(self, blob: StateBlob, pieces: Sequence[StateBlob] = ()) -> None:
        """Do nothing, because no state is copied."""

    def save(
        self,
        blob: StateBlob,
        step: int,
        cursor: DataCursor,
        save_request: int = 0,
        pieces: Sequence[StateBlob] = (),
        is_finite: object = None,
    ) -> None:
        if step in self._steps:
            self.by_step[step] = gathered_digest(self._group, blob, pieces)

    def save_last(self, *args: Any, **kwargs: Any) -> None:
        """Do nothing, because the worker's outcome already has the final digest."""


@dataclass
class Hooks:
    """The callbacks through which a replay observes batches and state digests. Steps are counted from 1."""

    on_batches: Callable[[int, Sequence[LocalBatch]], None]
    digests: Digests


class ReplayRank(Membership):
    """A single rank that computes all logical shards until ``step`` is complete."""

    def __init__(
        self,
        join: Join,
        group: RankGroup,
        prepared: Prepared,
        link: NoAgent,
        step: int,
        hooks: Hooks,
    ) -> None:
        asks_from = _first_to_ask(prepared.plan.spec, step)

        def flags() -> int:
            return STOP if self._is_training and self._step_of_state() >= asks_from else 0

        self._hooks, self._is_training, self._step = hooks, False, step
        self.was_skipped = False
        """Whether the starting state had marked ``step`` to be skipped."""
        super().__init__(join, group, prepared, link, flags)

    def outcome(self) -> WorkerOutcome:
        try:
            outcome = self.live()
        finally:
            self._group.close()
        assert outcome is not None
        return outcome

    def _step_of_state(self) -> int:
        assert self._prepared.run is not None
        return self._prepared.run.state.step

    def _training(self, runner: StepRunner, run: Run, source: BatchSource) -> Training:
        self.was_skipped = bool(step_ranges.range_of(run.control.skips, self._step))
        run.control.skips = step_ranges.without(run.control.skips, ((self._step, self._step),))
        training = super()._training(runner, run, source)
        read = source.at

        def at(step: int, ranks: Ranks) -> list[LocalBatch]:
            shards = read(step, ranks)
            self._hooks.on_batches(step + 1, shards)
            return shards

        source.at = at  # type: ignore[method-assign]  # the loops ask which kind of source it is
        self._is_training = True
        return training

    def _new_observers(
        self, runner: StepRunner, run: Run, source: BatchSource
    ) -> list[StepObserver]:
        """Return no health checks, because their recorded decisions are already in ``Join.health``."""
        return []

    def _checkpointer(self) -> Checkpointer:
        return self._hooks.digests


def _first_to_ask(spec: JobSpec, step: int) -> int:
    """Return the step count at which to request a stop, so that training ends with ``step`` or its local SGD round."""
    match spec.distributed.kind:
        case "local_sgd" | "diloco":
            every = spec.distributed.sync_every_n_steps
            return -(-step // every) * every
        case "parameter_server":
            return step
        case _:  # the request travels with the step's gradients
            return step - 1
