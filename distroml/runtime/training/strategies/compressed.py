"""``data_parallel`` with gradient compression.

With error feedback, piece i of the state is the compression error of logical shard i. Another rank cannot recompute
that, so a redundant holder gets a copy every ``copy_every_n_steps``, and a recovery replays the steps since then.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from torch import Tensor

from distroml.model.layout.pieces import COMMON
from distroml.model.layout.versions import moves_to
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.gradients.compression.feedback import (
    BASIS_PREFIX,
    ErrorFeedback,
    error_prefix,
)
from distroml.runtime.training.gradients.compression.sums import Compressor
from distroml.runtime.training.gradients.reduction import Line
from distroml.runtime.training.gradients.sync import GradientSync
from distroml.runtime.training.gradients.trained_parameters import TrainedParameters
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.recovery.copies import copy_to_buddies, keep
from distroml.runtime.training.recovery.transfer import send_pieces
from distroml.runtime.training.state.train_state import StateBlob, TrainState
from distroml.runtime.training.step.attempt import AttemptResult, StepAttempt
from distroml.runtime.training.step.backward.scaled_loss import scale_of
from distroml.runtime.training.step.rules import GradientExchange
from distroml.runtime.training.strategies.data_parallel import DataParallel


class Compressed(DataParallel):
    """Data parallelism with compressed gradients, used directly for ``bf16`` and ``fp16``, which need no feedback."""

    def __init__(self, adapter: FrameworkAdapter) -> None:
        super().__init__(adapter)
        self._feedback = ErrorFeedback()

    def exchange(
        self, trained: TrainedParameters, group: RankGroup, shards: LogicalShards, line: Line | None
    ) -> GradientExchange | None:
        if shards.count == 1:
            return super().exchange(trained, group, shards, line)
        spec = self.spec
        codec = Compressor(spec.compression, line or group, shards, group.traffic, self._feedback)
        return GradientSync(
            trained, group, shards, spec.distributed.reduction, line, codec, probe=self.probe
        )


class WithErrorFeedback(Compressed):
    """Compressed data parallelism that saves and replicates the error feedback of ``powersgd``, ``topk`` and
    ``onebit``.
    """

    def __init__(self, adapter: FrameworkAdapter) -> None:
        super().__init__(adapter)
        self._copy_every = self.spec.compression.copy_every_n_steps
        self._mine: Sequence[int] = ()
        """The shards whose feedback this rank has; ``rank_context`` may be that of a later generation."""

    def new_state(self) -> TrainState:
        state = super().new_state()
        if self._copy_every > 1:
            self.adapter.keep_first_values(state)
        return state

    # --- saving and restoring the state ------------------------------------------------------------------------

    def region_of(self, piece: int, name: str, shape: tuple[int, ...]) -> Region | None:
        if piece == COMMON:
            return super().region_of(piece, name, shape)
        is_basis = name.startswith(BASIS_PREFIX) and self.spec.compression.codec == "powersgd"
        return Region.whole(shape) if is_basis or name.startswith(error_prefix(piece)) else None

    def give(self, state: TrainState) -> dict[int, StateBlob]:
        return {shard: self._feedback.piece(shard) for shard in self._mine}

    def take(self, state: TrainState, pieces: Mapping[int, StateBlob]) -> None:
        self._mine = self.rank_context.shards.mine
        self._feedback.load(pieces[shard] for shard in self._mine)
        self.kept[state.step] = dict(pieces)

    def begin(self, run: Run) -> None:
        if self._copy_every > 1:
            keep(self.kept, run.state.step, run.blob(self), self.kept[run.state.step])

    # --- steps -------------------------------------------------------------------------------------------------

    def take_step(self, attempt: StepAttempt) -> AttemptResult:
        with self._feedback.step():
            return super().take_step(attempt)

    def before_backward(self, state: TrainState, loss: Tensor) -> None:
        own = 1.0 if state.loss_scale is None else state.loss_scale.scale
        self._feedback.loss_scale = own * scale_of(loss)

    def commit(self, state: TrainState) -> None:
        """Send the error feedback to its redundant holders before the update, if it is copied in every step.

        Once any rank has applied the update, all holders therefore have the step's error feedback.
        """
        if self._copy_every > 1:
            return
        group, layout, own = self.rank_context.group, self.rank_context.layout, self.give(state)
        owned = [layout.owned_by(rank) for rank in range(group.world_size)]
        with group.traffic.instead_of(0):
            self.kept[state.step + 1] = own | send_pieces(group, moves_to(layout, owned), own)
            group.barrier()

    def skip_step(self, state: TrainState) -> None:
        self.commit(state)

    def after_step(self, run: Run, *, lasting: bool) -> None:
        step, group = run.state.step, self.rank_context.group
        if self._copy_every == 1:
            self.kept.pop(step - 1, None)
        elif lasting or step % self._copy_every == 0:
            common, own = run.blob(self), self.give(run.state)
            with group.traffic.instead_of(0):
                copy_to_buddies(self.kept, step, common, own, group, self.rank_context.layout)
