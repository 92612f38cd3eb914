"""``Dist``, the object through which an adapter's code sees the other ranks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol

import torch
from torch import Tensor

from distroml.runtime.control.worker_side.barriers import WorkerBarriers
from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.communication.exchanges import Exchanges
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.state.train_state import TrainState


class RunningStep(Protocol):
    """The step in progress, to which ``Dist`` passes the calls of ``train_step``. ``StepAttempt`` implements it."""

    @property
    def is_concluded(self) -> bool: ...

    def backward(self, loss: Tensor, count: object, metrics: dict[str, Any]) -> None: ...

    def describe_part(self, batch: Any, count: object) -> None: ...

    def note_collective(self) -> None: ...


class Dist(Exchanges):
    """This rank's position in the job and in the current step, and its collectives with the other ranks.

    ``set_up`` and ``evaluate`` may use collectives freely. ``train_step`` may use them only before ``backward``, and only
    on ranks that have one logical shard. A rank that was lost after ``backward`` would leave the others between two steps.

    Attributes:
        rank: the number of this worker, from 0 to ``world_size`` - 1.
        local_rank: its number among the workers of its node.
        device: where the model and the batches are.
        shard: the logical shard that is being computed.
        step: the number of steps completed before this one.
        epoch: the epoch of the current batch, from 0.
        samples: the samples in this call of ``train_step``; 0 for a placeholder batch that must not count.
        batch_samples: the samples in the global batch.
    """

    _clip: Callable[[float], Tensor]

    def __init__(
        self,
        group: RankGroup,
        logical_shards: int | None = None,
        *,
        owners: tuple[int, ...] = (),
        meetings: WorkerBarriers | None = None,
        local_rank: int = 0,
        device: torch.device = CPU,
    ) -> None:
        count = logical_shards or group.world_size
        shards = LogicalShards(count, group.rank, group.world_size, owners)
        super().__init__(group, shards, meetings, device)
        self.local_rank = local_rank
        self.shard = self.shards.mine[0]
        self.step = 0
        self.epoch = 0
        self.samples = 0
        self.batch_samples = 0
        self._attempt: RunningStep | None = None

    def backward(
        self, loss: Tensor, *, count: Tensor | float | None = None, **metrics: Tensor | float
    ) -> None:
        """Run the backward pass, and average the gradients over the global batch.

        Afterwards each rank holds the same gradients, and draws the same random numbers. As with ``loss.backward()``,
        the gradients are added to those that no optimizer has used yet, of this step or of earlier ones.

        Args:
            loss: a mean over the samples or targets of this call.
            count: what ``loss`` is the mean over, such as the tokens that are not padding. A part with a count of 0 adds
                nothing. The default is the adapter's ``loss_count``, or else what the loss was divided by. The count is also
                reported as a metric, and is only a metric if the loss plainly is a mean over something else.
            metrics: other means over the samples, with the same names on each rank. They are averaged over the global batch.

        Raises:
            CollectiveBroken: another rank was lost.
            StepWithdrawn: the run was over before this step.
            DistroMLError: it is called more than once in a step where that is not supported, or a strict job needs ``count``.
        """
        self._running().backward(loss, count, metrics)

    def clip(self, norm: float) -> Tensor:
        """Scale all gradients so that their total norm is at most ``norm``, and return the norm before clipping.

        Call it between ``backward`` and the optimizer's step. ``hyperparameters.clip_norm`` clips without a call,
        separately for each optimizer.
        """
        return self._clip(norm)

    # --- for the runtime ---------------------------------------------------------------------------------------

    def attach(self, clip: Callable[[float], Tensor]) -> None:
        """Set the function that clips the gradients of the trained model."""
        self._clip = clip

    def begin_step(self, state: TrainState, attempt: RunningStep) -> None:
        """Pass the calls of ``train_step`` to ``attempt`` until ``end_step``."""
        self.step, self._attempt = state.step, attempt

    def begin_part(self, index: int, batch: LocalBatch, samples: int) -> None:
        """Update the attributes for a call of ``train_step`` with ``samples`` of this rank's shard number ``index``."""
        self.shard = self.shards.mine[index] if batch.shard is None else batch.shard
        self.epoch, self.samples, self.batch_samples = batch.epoch, samples, batch.batch_samples

    def describe_part(self, batch: Any, count: object) -> None:
        """Declare the count of the current loss as ``loss_count`` would, for frameworks that know it only afterwards."""
        self._running().describe_part(batch, count)

    def end_step(self) -> None:
        self._attempt = None

    @contextmanager
    def posing_as(self, rank: int, local_rank: int) -> Iterator[None]:
        """Override ``rank`` and ``local_rank`` inside the block. The runtime's collectives still use the real rank."""
        own = self.rank, self.local_rank
        self.rank, self.local_rank = rank, local_rank
        try:
            yield
        finally:
            self.rank, self.local_rank = own

    @property
    def is_concluded(self) -> bool:
        return self._attempt is not None and self._attempt.is_concluded

    @property
    def _in_step(self) -> bool:
        return self._attempt is not None

    def _may_exchange(self, call: str) -> None:
        super()._may_exchange(call)
        if self._attempt is not None:
            self._attempt.note_collective()

    def _running(self) -> RunningStep:
        if self._attempt is None:
            raise RuntimeError("no step is in progress")
        return self._attempt
