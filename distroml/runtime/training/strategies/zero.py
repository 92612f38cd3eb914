"""``zero``: each rank computes with the whole model, but stores optimizer state for only a part of it.

In stage 2, gradients are summed on the owner of each piece of the state, which forwards the sums to the redundant
holders. In stage 1, all ranks get all sums, as with ``data_parallel``. Either way the holders update their shards, and
the other ranks gather them before the next step.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

import torch

from distroml.runtime.training import torch_compat
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.gradients.reduction import Line
from distroml.runtime.training.gradients.trained_parameters import TrainedParameters
from distroml.runtime.training.loop.strategy import RankContext
from distroml.runtime.training.recovery.vote import copy_of
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.train_state import TrainState, optimizers_of
from distroml.runtime.training.step.attempt import AttemptResult, StepAttempt
from distroml.runtime.training.step.rules import GradientExchange
from distroml.runtime.training.strategies.compressed import Compressed
from distroml.runtime.training.strategies.sharding.base import ShardedStrategy
from distroml.runtime.training.strategies.sharding.cutting import Cut
from distroml.runtime.training.strategies.sharding.packed.weights import PackedWeights
from distroml.runtime.training.strategies.sharding.reduce_scatter import BUCKET_BYTES, ReduceScatter
from distroml.runtime.training.strategies.zero_cut import cut_of, sparse_parameters

GPU_BUCKETS = 48
"""The maximum number of buckets on GPUs. Each costs kernel launches, and a few are in memory at a time."""
REUSED_BLOCK_BYTES = 30 * 1024 * 1024
"""A size just below the largest freed block for which glibc's allocator raises its thresholds."""


class Zero(ShardedStrategy):
    """The ZeRO strategy: every rank has the whole model, and optimizer state is split into one piece per logical shard."""

    keeps_whole_model = True
    offers_fast_sums = True
    for_whole_gradients = "For full gradients set distributed.zero_stage: 1."
    for_whole_weights = "Set distributed.gather_after_update: true."

    def new_state(self) -> TrainState:
        state = super().new_state()
        stage = self.spec.distributed.zero_stage
        self.has_whole_gradients = stage == 1 if stage else self._may_need_whole_gradients(state)
        if self.spec.distributed.gather_after_update:
            self.adapter.keep_first_values(state)
        return state

    def _may_need_whole_gradients(self, state: TrainState) -> bool:
        also, _ = self.adapter.trained_beside(state)
        trained = (parameter for parameter in state.model.parameters() if parameter.requires_grad)
        is_all_sharded = not also and all(parameter in self.pieces.names for parameter in trained)
        # One hook is the runtime's.
        hooked = filter(torch_compat.runs_hooks, optimizers_of(state).values())
        has_hooks = any(len(torch_compat.step_pre_hooks(optimizer)) > 1 for optimizer in hooked)
        has_own_code = self.has_own_step or (
            has_hooks and arithmetic_flags.supports_optimizer_hooks()
        )
        return has_own_code or bool(sparse_parameters(state.model)) or not is_all_sharded

    def cut(self, state: TrainState, whole: Collection[str]) -> Cut:
        return cut_of(state, self.spec.resources.workers, whole)

    def _gpu_bucket_bytes(self) -> int:
        return sum(form.nbytes for form in self.pieces.forms.values()) // GPU_BUCKETS

    def gpu_round_bytes(self) -> int:
        return self._gpu_bucket_bytes() * 5 // 4  # a bucket's last parameter overfills it

    def join(self, rank_context: RankContext) -> None:
        super().join(rank_context)
        if rank_context.line is not None:
            bucket_bytes = max(BUCKET_BYTES, self._gpu_bucket_bytes())
            self._weights = PackedWeights(
                self.pieces, self.transport, rank_context.layout, rank_context.line, bucket_bytes
            )

    def exchange(
        self, trained: TrainedParameters, group: RankGroup, shards: LogicalShards, line: Line | None
    ) -> GradientExchange | None:
        if self.has_whole_gradients and self.spec.compression.codec:
            compressed = Compressed(self.adapter)
            compressed.probe = self.probe  # the health checks read this strategy's
            return compressed.exchange(trained, group, shards, line)
        if self.has_whole_gradients:
            return super().exchange(trained, group, shards, line)
        _reuse_freed_memory()
        return ReduceScatter(
            trained,
            shards,
            self.sums,
            self.gradients_summed,
            self.for_whole_gradients,
            self.probe,
            bucket_bytes=self._gpu_bucket_bytes() if self.exchanges_layers else 0,
        )

    # --- gather_after_update: a step needs other ranks after pieces have changed, so a copy replaces the vote --

    def take_step(self, attempt: StepAttempt) -> AttemptResult:
        if not self.spec.distributed.gather_after_update:
            return super().take_step(attempt)
        with self.stepping(attempt):
            return attempt.run(restore_weights=self._keep(attempt.state))

    def _keep(self, state: TrainState) -> Callable[[], None]:
        """Copy the state at the start of a step, and return a function that restores it."""
        self.rank_context.group.barrier()  # all have completed the step before, so none needs its copy
        self.kept.clear()
        common = copy_of(self.serialize_state(state))
        self.kept[state.step] = {piece: copy_of(blob) for piece, blob in self.give(state).items()}

        def undo() -> None:
            state.become(self.restore_state(state, common))
            self.take(state, self.kept.pop(state.step))

        return undo

    def vote(self, state: TrainState) -> None:
        if not self.spec.distributed.gather_after_update:
            super().vote(state)

    def after_update(self, names: set[str]) -> None:
        if self.spec.distributed.gather_after_update:
            self._weights.gather()
        super().after_update(names)


def _reuse_freed_memory() -> None:
    """Keep the allocator from returning each bucket of gradients to the system, only to fault it in again for the next.

    glibc keeps twice the size of the largest block that was freed. This one is never touched, so it costs nothing.
    """
    torch.empty(REUSED_BLOCK_BYTES, dtype=torch.uint8, device="cpu")
