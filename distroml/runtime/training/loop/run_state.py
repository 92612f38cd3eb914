"""``Run``: the training state and bookkeeping that survive generations and are saved in checkpoints."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import astuple, dataclass, field
from typing import Any

import msgspec
import torch
from torch import Tensor

from distroml.common.decoders import convert
from distroml.common.step_ranges import Ranges
from distroml.model import PlatformUse
from distroml.runtime.checkpoint.format.data_position import POSITION_VALUE, DataPosition
from distroml.runtime.checkpoint.format.manifest import (
    LEDGER_VALUE,
    MEASURED_VALUE,
    METRICS_VALUE,
    NOT_FINITE_VALUE,
    VALUES_PREFIX,
)
from distroml.runtime.control.messages import MAX_METRIC_NAMES, MetricRecord
from distroml.runtime.control.worker_side.user_code import run_values
from distroml.runtime.training.batches.ledger import EMPTY_LEDGER
from distroml.runtime.training.communication.metrics import first_of
from distroml.runtime.training.health.divergence.record import SpikeRecord
from distroml.runtime.training.health.holders.record import HolderRecord
from distroml.runtime.training.loop.evaluation.best_checkpoints import Score
from distroml.runtime.training.loop.evaluation.early_stopping import Progress
from distroml.runtime.training.loop.finiteness import LossRecord
from distroml.runtime.training.state.changes.observed.record import Variables
from distroml.runtime.training.state.modules import modes
from distroml.runtime.training.state.modules.precision import LossScale
from distroml.runtime.training.state.train_state import StateBlob, TrainState
from distroml.runtime.training.state.values.tensor_bytes import tensor_view
from distroml.runtime.training.step.undo.state_copy import Serializer

EVALUATED_VALUE = "evaluated"
"""The key under which the runtime stores the step of the last evaluation in a serialized state."""
RUN_VALUE = "distroml"
"""Key of everything else that belongs to the run: ``control``, ``data`` and the loss scale."""
GRADIENT_PREFIX = f"{VALUES_PREFIX}gradients/"
"""Prefix of the names of gradients that no optimizer has used yet."""
VARIABLES_TENSOR = f"{VALUES_PREFIX}variables"
"""The name of the tensor that holds the bytes of ``Variables.dump``."""
IN_ANOTHER_JOB = -1
"""The ``measured_at`` value for metrics inherited through ``init_from``, possibly measured on other data."""
MAX_KEPT_METRICS = 4 * MAX_METRIC_NAMES
"""The most metrics whose latest value is stored. They go into each checkpoint, and each step may add names."""
MAX_KEPT_RECORDS = 2048
"""The most metric records that each rank retains, in case rank 0's last reports are lost with its node."""


class RunControl(msgspec.Struct, omit_defaults=True):
    """The checkpointed bookkeeping that determines how a run continues and when it ends."""

    ended: str = ""
    """The reason why the run ended before its last step, known to all ranks with this state."""
    asked_to_end: bool = False
    """Whether ``train_step`` asked to stop on any rank. It takes effect once all ranks have the request."""
    stopping: Progress = Progress()
    """Progress of the metric that ``early_stopping`` watches."""
    epochs: int = 0
    """The number of completed epochs."""
    epoch_step: int = 0
    """The step that completed the latest epoch."""
    schedules_itself: bool = False
    """Whether the user's code steps the learning-rate scheduler."""
    own_loss: bool | None = None
    """Whether ``train_step`` returns a different loss than it passes to ``dist.backward``, or None if unknown."""
    count_units: list[tuple[float, ...]] = []
    """The stored ``Weighting`` of each call of ``dist.backward`` in a step."""
    losses: LossRecord = LossRecord()
    platforms: tuple[PlatformUse, ...] = ()
    """The platforms on which the run's steps were computed."""
    may_have_drifted: bool = False
    """Whether ranks that round differently have taken a step together."""
    audits_ended: bool = False
    """Whether audits have stopped because the job's code is not deterministic."""
    holders: HolderRecord = HolderRecord()
    skips: Ranges = ()
    """The steps that the run has skipped, or will skip because of a loss spike."""
    spikes: SpikeRecord | None = None
    best: tuple[Score, ...] = ()
    """The evaluations whose checkpoints are kept as the best."""


@dataclass
class Run:
    """The training state, metrics and data position that a worker carries from one generation to the next."""

    state: TrainState
    metrics: dict[str, float] = field(default_factory=dict)
    """The latest value of each metric, updated by ``note``."""
    ledger: str = EMPTY_LEDGER
    evaluated: int = -1
    """The newest step after which the model was evaluated."""
    records: deque[MetricRecord] = field(default_factory=lambda: deque(maxlen=MAX_KEPT_RECORDS))
    """The newest records, without gaps up to the state's step: history treats what one rank reports
    for a generation as complete."""
    control: RunControl = field(default_factory=RunControl)
    data: dict[str, Any] = field(default_factory=dict)
    """The plain values that the batch source needs to resume from the state's step."""
    trace: dict[int, dict[str, int | Tensor]] = field(default_factory=dict)
    """This process's fingerprints of recent steps (see ``holders.trace``), which are never serialized."""
    variables: Variables = field(default_factory=Variables)
    """The variables outside the training state that the user's code changes."""
    measured_at: dict[str, int] = field(default_factory=dict)
    """The step at which each evaluation metric was measured, so that it ranks only that step's checkpoint."""

    def __post_init__(self) -> None:
        modes.begin_to_train(self.state.model)

    def note(self, values: dict[str, float]) -> None:
        """Record the latest metric values.

        Beyond ``MAX_KEPT_METRICS``, older metrics are retained in name order, so that all ranks retain the same ones.
        """
        older = {name: value for name, value in self.metrics.items() if name not in values}
        kept = first_of(older, MAX_KEPT_METRICS - len(values))
        newest = {**self.metrics, **values}
        self.metrics = {name: newest[name] for name in newest if name in values or name in kept}
        if self.measured_at:
            # A name that evaluations report ranks only their checkpoints, even if steps report it too.
            self.measured_at = {
                name: at
                for name, at in self.measured_at.items()
                if name in kept or (name in values and at != IN_ANOTHER_JOB)
            }

    def take(
        self,
        serializer: Serializer,
        blob: StateBlob,
        step: int,
        records: Sequence[MetricRecord] = (),
    ) -> None:
        """Restore this run in place from ``blob``. ``records`` are the sender's latest metric records."""
        adapter_blob, gradients = _without_gradients(blob)
        variables = adapter_blob.tensors.pop(VARIABLES_TENSOR, None)
        self.variables.arrived = b"" if variables is None else bytes(tensor_view(variables))
        self.state = serializer.restore_state(self.state, adapter_blob)
        self.state.gradients = gradients
        self.state.step = step
        # JSON has no NaN: a checkpoint holds null in its place
        saved = blob.values.get(METRICS_VALUE, {})
        self.metrics = {n: math.nan if value is None else value for n, value in saved.items()}
        self.measured_at = dict(blob.values.get(MEASURED_VALUE, {}))
        self.ledger = blob.values.get(LEDGER_VALUE, EMPTY_LEDGER)
        self.evaluated = blob.values.get(EVALUATED_VALUE, -1)
        more = blob.values.get(RUN_VALUE, {})
        self.control = convert(more.get("course", {}), RunControl)
        self.data = dict(more.get("data", {}))
        if self.state.loss_scale is not None and "loss_scale" in more:
            self.state.loss_scale = LossScale(*more["loss_scale"])
        if not more:  # saved by a version that put all layers into training mode
            modes.begin_to_train(self.state.model)
        self._merge_records(step, records)

    def reset_for_new_job(self) -> None:
        """Reset the per-job bookkeeping, such as the reason to stop, when the run continues in a new job."""
        control = self.control
        control.ended, control.asked_to_end, control.stopping = "", False, Progress()
        control.losses, control.platforms, control.may_have_drifted = LossRecord(), (), False
        control.best, self.measured_at = (), dict.fromkeys(self.metrics, IN_ANOTHER_JOB)
        control.holders = HolderRecord()
        control.spikes = control.spikes and control.spikes.in_another_job()
        control.audits_ended = False

    def records_since(self, step: int) -> list[MetricRecord]:
        """Return the metric records from ``step`` on, inclusive, because a step may have two records."""
        return [record for record in self.records if record.step >= step]

    def _merge_records(self, step: int, records: Sequence[MetricRecord]) -> None:
        """Adopt ``records``, and keep the older local ones only if no gap separates them from these or ``step``."""
        first = records[0].step if records else step + 1
        own = [record for record in self.records if record.step < first]
        self.records.clear()
        if own and own[-1].step == first - 1:
            self.records.extend(own)
        self.records.extend(records)

    def blob(self, serializer: Serializer, position: DataPosition | None = None) -> StateBlob:
        """Serialize the state and the run's bookkeeping between steps. Checkpoints also pass a data ``position``."""
        blob = serializer.serialize_state(self.state)
        more: dict[str, Any] = {"course": msgspec.to_builtins(self.control)}
        if self.data:
            more["data"] = self.data
        if self.state.loss_scale is not None:
            more["loss_scale"] = list(astuple(self.state.loss_scale))
        waiting = {
            GRADIENT_PREFIX + name: gradient for name, gradient in self.state.gradients.items()
        }
        if variables := self.variables.dump():
            waiting[VARIABLES_TENSOR] = torch.frombuffer(bytearray(variables), dtype=torch.uint8)
        own = {
            METRICS_VALUE: self.metrics,
            LEDGER_VALUE: self.ledger,
            EVALUATED_VALUE: self.evaluated,
            RUN_VALUE: more,
            **run_values(),
        }
        if self.control.losses.first_step is not None:
            own[NOT_FINITE_VALUE] = self.control.losses.first_step
        if self.measured_at:
            own[MEASURED_VALUE] = self.measured_at
        if position is not None:
            own[POSITION_VALUE] = msgspec.to_builtins(position)
        return StateBlob(blob.tensors | waiting, {**blob.values, **own})


def _without_gradients(blob: StateBlob) -> tuple[StateBlob, dict[str, Tensor]]:
    """Split ``blob`` into the adapter's state and the gradients that no optimizer has used yet."""
    gradients = {
        name: tensor for name, tensor in blob.tensors.items() if name.startswith(GRADIENT_PREFIX)
    }
    others = {name: tensor for name, tensor in blob.tensors.items() if name not in gradients}
    named = {name.removeprefix(GRADIENT_PREFIX): tensor for name, tensor in gradients.items()}
    return StateBlob(others, blob.values), named
