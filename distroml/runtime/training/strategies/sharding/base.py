"""``ShardedStrategy``: the base of the strategies whose pieces are regions of parameters with their optimizer state.

A subclass defines how the model is ``cut``, delivers the summed gradients to the held tensors in its ``exchange``, calls
``gradients_summed``, and derives what the model computes with in ``refresh``. The adapter's ``train_step`` stays as it is: its
``optimizer.step()`` updates the held tensors.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext

import torch
from torch import Tensor, nn

from distroml.errors import DistroMLError
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.communication.staging import Readback
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.loop.strategy import RankContext, Strategy
from distroml.runtime.training.recovery.vote import all_will_update, spill_copies, take_in_memory
from distroml.runtime.training.state.changes.places import places_of
from distroml.runtime.training.state.guards import ShardedGradient, WeightGuard
from distroml.runtime.training.state.initialization.initial_weights import first_weights
from distroml.runtime.training.state.modules.meta_parameters import hollow, is_hollow
from distroml.runtime.training.state.modules.module_names import parameters_by_name
from distroml.runtime.training.state.modules.precision import LossScale
from distroml.runtime.training.state.train_state import StateBlob, TrainState, optimizers_of
from distroml.runtime.training.state.values.stateful import parameters_of
from distroml.runtime.training.step.attempt import AttemptResult, StepAttempt
from distroml.runtime.training.strategies.sharding.cutting import Cut
from distroml.runtime.training.strategies.sharding.optimizers.kinds import needing_whole, refusal
from distroml.runtime.training.strategies.sharding.packed.fast_sums import FastSums
from distroml.runtime.training.strategies.sharding.pieces import Pieces
from distroml.runtime.training.strategies.sharding.sums import Sums
from distroml.runtime.training.strategies.sharding.transport import Transport
from distroml.runtime.training.strategies.sharding.weights import Weights
from distroml.runtime.training.strategies.sharding.whole_weights import WholeWeights
from distroml.runtime.training.torch_compat import Part
from distroml.spec import Compression


class ShardedStrategy(Strategy, ABC):
    """The base of strategies that shard parameters and optimizer state into pieces, which all holders update
    identically.
    """

    torch_parts = (*Strategy.torch_parts, Part.SHARDING)
    shards_optimizers = True
    keeps_whole_model = False
    """Whether each rank keeps the whole model, in which case the held tensors are views of its parameters."""
    has_whole_gradients = False
    """Whether the exchange gives each parameter its ``grad`` instead of calling ``gradients_summed``."""
    sums_after_passes = False
    """Whether gradients reach the held tensors only after all passes. Until then the passes can use that memory."""
    offers_fast_sums = False
    """Whether the gradient exchange uses ``FastSums`` under ``reduction: fast``."""
    for_whole_gradients = "For full gradients use distributed.strategy: zero."
    for_whole_weights = "Use distributed: {strategy: zero, gather_after_update: true}."
    """The advice in errors about using sharded weights."""

    pieces: Pieces
    transport: Transport
    sums: Sums
    _weights: Weights
    _whole: WholeWeights
    _attempt: StepAttempt
    """The attempt in progress; unset between steps."""
    _state: TrainState
    """The state of the newest step."""

    def __init__(self, adapter: FrameworkAdapter) -> None:
        super().__init__(adapter)
        own_step = getattr(adapter.train_step, "__func__", None)
        self.has_own_step = own_step is not FrameworkAdapter.train_step
        """Whether the user's code runs between the backward pass and the end of a step."""
        self._guard = WeightGuard(self._weights_are_sharded, lambda used: self._whole.fetch(used))
        self._waiting: set[str] = set()
        """Parameters with a sharded gradient that no optimizer has used."""
        self._may_update = False
        self._generation = ExitStack()
        """Cleanup callbacks that run when this rank leaves the generation."""
        self.has_first_weights = True
        """Whether the model's initial weights are still available, so that ``initial`` can be called."""

    # --- for subclasses ----------------------------------------------------------------------------------------

    @abstractmethod
    def cut(self, state: TrainState, whole: Collection[str]) -> Cut:
        """Partition the parameters, and return each one's regions by state piece. Those in ``whole`` must not be split."""

    @property
    def exchanges_layers(self) -> bool:
        """Whether the ranks exchange whole layers, as they do on GPUs."""
        return self.rank_context.line is not None

    def gpu_round_bytes(self) -> int:
        """Return the preferred size of one transfer round between GPUs, or 0 for the transport's default."""
        return 0

    def gradients_summed(self, used: frozenset[str] | None = None, *, on_buddies: bool) -> None:
        """Record which parameters have summed gradients, and forward the sums to the redundant holders if needed.

        All ranks call this at the end of their last backward pass.

        Args:
            used: the parameters that have a gradient, if all ranks already know them.
            on_buddies: whether all holders have the sums already, not only the owners.
        """
        sums = self.sums
        sums.used = sums.find_used() if used is None else used
        if not on_buddies:
            sums.send_to_buddies()

    @contextmanager
    def stepping(self, attempt: StepAttempt) -> Iterator[None]:
        """Prepare for a step attempt, and clean up its gradients and guards however the block ends."""
        self._attempt, self._state = attempt, attempt.state
        try:
            with self._whole.offered(attempt):
                yield
        except Exception as error:
            if self._may_stem_from_abort(error):
                attempt.undo.rollback()
                self.rank_context.group.check()
            raise
        finally:
            del self._attempt
            self.transport.side.join()
            self.end_step()
            self.sums.clear()
            if self.sums_after_passes:
                self.pieces.gradient_memory.clear()

    def wait_for_gpu(self) -> None:
        """Wait for the step's queued GPU exchanges. A step needs only this one wait."""
        self.transport.wait()

    def _may_stem_from_abort(self, error: Exception) -> bool:
        """Return whether ``error`` may stem from an aborted exchange's garbage, such as NaN that the user's code
        rejects.
        """
        runs_ahead = self.transport.on_gpu and not self.keeps_whole_model
        is_known = isinstance(error, CollectiveBroken) or self._may_update
        return runs_ahead and not is_known and self.rank_context.group.broken is not None

    # --- generations -------------------------------------------------------------------------------------------

    def new_state(self) -> TrainState:
        state = super().new_state()
        optimizers = optimizers_of(state)
        cut = self.cut(state, needing_whole(optimizers, parameters_by_name(state.model)))
        self.pieces = Pieces(
            state.model, optimizers, cut, self.adapter.device, in_model=self.keeps_whole_model
        )
        self.pieces.before_update, self.pieces.after_update = self.before_update, self.after_update
        always_whole = self.spec.distributed.gather_after_update
        self._whole = WholeWeights(self, None if always_whole else places_of(state.model))
        if not any(parameter in self.pieces.names for parameter in _optimized(state)):
            raise refusal(next(iter(optimizers.values())), "it has none of the model's parameters")
        return state

    def join(self, rank_context: RankContext) -> None:
        super().join(rank_context)
        compression = self.spec.compression if rank_context.shards.count > 1 else Compression()
        round_bytes = self.gpu_round_bytes() if self.exchanges_layers else 0
        self.transport = Transport(
            rank_context.group, self.adapter.device, rank_context.layout.nodes, round_bytes
        )
        self._generation.callback(self.transport.close)
        if self.offers_fast_sums and self.spec.distributed.reduction == "fast":
            micro_batches = self.spec.hyperparameters.accumulate
            self.sums = FastSums(
                self.pieces, self.transport, rank_context, compression, micro_batches
            )
        else:
            self.sums = Sums(self.pieces, self.transport, rank_context.layout, compression)
        self._weights = Weights(self.pieces, self.transport, rank_context.layout)

    def begin(self, run: Run) -> None:
        if not self.has_whole_gradients:
            self._waiting, run.state.gradients = run.state.gradients.keys() & self.pieces.cut, {}

    def leave(self) -> None:
        self._generation.close()

    def drop_first_weights(self) -> None:
        """Free the model's initial weights to make room for recovered state, unless ranks keep the whole model."""
        if self.keeps_whole_model:
            return
        for parameter in self.pieces.parameters.values():
            if not is_hollow(parameter):
                hollow(parameter, self.adapter.device)
                self.has_first_weights = False

    def drop_pieces(self, state: TrainState) -> None:
        """Free all held pieces until the next ``take``, to make room for those of a checkpoint."""
        self.kept.clear()
        self._pieces_of(state).take({})

    # --- saving and restoring the state ------------------------------------------------------------------------

    def serialize_state(self, state: TrainState) -> StateBlob:
        pieces = self._pieces_of(state)
        with pieces.set_aside(), nullcontext() if self.keeps_whole_model else pieces.stand_ins():
            blob = super().serialize_state(state)
        common = {
            name: tensor for name, tensor in blob.tensors.items() if name not in pieces.saved_as
        }
        return StateBlob(common, blob.values)

    def restore_state(self, state: TrainState, blob: StateBlob) -> TrainState:
        pieces = self._pieces_of(state)
        with pieces.set_aside(), pieces.stand_ins() as weights:
            restored = super().restore_state(state, StateBlob(blob.tensors | weights, blob.values))
        if restored.model is not state.model and not self.keeps_whole_model:
            raise DistroMLError(
                "The adapter's deserialize_state makes a new model, which would not be sharded. Override restore_state instead, "
                "and change the state in place."
            )
        return restored

    def region_of(self, piece: int, name: str, shape: tuple[int, ...]) -> Region | None:
        if self.pieces.parameter_of(name) is None:
            return super().region_of(piece, name, shape)
        return self.pieces.region_of(piece, name, shape)

    def initial(self, state: TrainState, piece: int) -> StateBlob:
        pieces = self.pieces
        wanted = [
            parameter for name, parameter in pieces.parameters.items() if piece in pieces.cut[name]
        ]
        return pieces.initial(piece, first_weights(self.adapter, state.model, wanted))

    def give(self, state: TrainState) -> dict[int, StateBlob]:
        return self._pieces_of(state).give()

    def take(self, state: TrainState, pieces: Mapping[int, StateBlob]) -> None:
        take_in_memory(self._pieces_of(state).take, pieces)

    def before_saving(self, state: TrainState) -> None:
        self._pieces_of(state).share_plain_slots(self.rank_context.group)
        if self.keeps_whole_model:  # the adapter may save something that it derives from them
            self.refresh(state)

    def _pieces_of(self, state: TrainState) -> Pieces:
        self.pieces.follow(state.model, optimizers_of(state))
        return self.pieces

    # --- a step, in the order of events ------------------------------------------------------------------------

    def refresh(self, state: TrainState) -> None:
        if self.keeps_whole_model:
            self._weights.gather()

    def mark_stale(self) -> None:
        self.pieces.changed.update(self.pieces.cut)

    def weights(self, state: TrainState) -> Mapping[int, Sequence[Tensor]]:
        if self.keeps_whole_model:
            return super().weights(state)
        return {piece: list(held.values()) for piece, held in self.pieces.held.items()}

    def take_step(self, attempt: StepAttempt) -> AttemptResult:
        with self.stepping(attempt):
            return super().take_step(attempt)

    def skip_step(self, state: TrainState) -> None:
        """Vote on a skipped step. Nothing changes, but a recovery matches pieces by step (see ``recovery.vote``)."""
        if all_will_update(self.rank_context.group):
            self.kept.clear()
        else:
            self.kept.setdefault(state.step, {}).update(spill_copies(self.give(state)))

    def begin_step(self) -> None:
        self._mark_gradients(self._waiting)  # a step may clear them, but not add to them

    def normalize(self, parameters: Iterable[nn.Parameter], excess: float) -> None:
        if self.has_whole_gradients:
            super().normalize(parameters, excess)
            return
        sums, scale = self.sums, self._state.loss_scale
        if excess != 1:
            sums.divide(excess)
        if scale is not None:
            sums.divide(scale.scale)
        if scale or self.has_own_step or self.spec.hyperparameters.clip_norm is not None:
            sums.measure()

    def scale_down(self, parameters: Iterable[nn.Parameter], scale: LossScale) -> None:
        if self.has_whole_gradients:
            super().scale_down(parameters, scale)
            return
        finite = bool(self.transport.read(self.sums.norm(self.pieces.cut).isfinite()))
        if not finite:
            self.sums.clear()
        scale.note(finite=finite)

    def settle(self) -> None:
        """Wait for the GPU, and confirm that all ranks' exchanges succeeded.

        This must precede the vote, since a rank that is disconnected during the vote still updates.
        """
        group, probe = self.rank_context.group, self.probe
        if not (probe.is_on and self.transport.on_gpu) or self.has_whole_gradients:
            self.wait_for_gpu()
            group.confirm()
            return
        # The wait for the GPU serves this copy too, and gathering it confirms the exchanges.
        (poison,) = Readback(self.adapter.device).request([torch.as_tensor(probe.poison())])
        self.wait_for_gpu()
        probe.all_are_finite = not group.all_gather(poison.float().reshape(1)).any()

    def commit(self, state: TrainState) -> None:
        self._pieces_of(state)
        self.vote(state)
        self._may_update = True
        self._waiting = set(self.sums.used)
        self._mark_gradients(self._waiting)
        self._protect_weights()

    def vote(self, state: TrainState) -> None:
        """Agree with the other ranks to update in place. If in doubt, copy this rank's shards (see ``recovery.vote``)."""
        if self._attempt.passes.exchanged_after_change:
            raise DistroMLError(
                "train_step changed parameters before dist.backward, which a recovery of sharded ones could not undo. "
                + self.for_whole_weights
            )
        if not (all_have_voted := all_will_update(self.rank_context.group)):
            self.kept.setdefault(state.step, {}).update(spill_copies(self.give(state)))
        self._whole.keep(state, all_have_voted=all_have_voted)

    def clip(self, parameters: Iterable[nn.Parameter], norm: float) -> Tensor:
        if self.has_whole_gradients:
            return super().clip(parameters, norm)
        return self.sums.clip(
            [
                self.pieces.names[parameter]
                for parameter in parameters
                if _has_pending_gradient(parameter)
            ],
            norm,
        )

    def before_update(self) -> None:
        """Check that an optimizer may update the held tensors now, and lift the guard on the weights."""
        if not self._may_update:
            raise DistroMLError(
                "An optimizer whose state is sharded can only take its step in train_step, after dist.backward."
            )
        self._guard.lift()
        self._whole.before_update()

    def after_update(self, names: set[str]) -> None:
        """Record that an optimizer has updated the parameters ``names``, and guard the stale weights."""
        self._waiting -= names
        self._protect_weights()

    def end_step(self) -> None:
        self._guard.lift()
        self._whole.settle()
        if self._may_update and self._waiting:
            optimized = _optimized(self._state)
            self._waiting &= {
                self.pieces.names[weight] for weight in optimized if _has_pending_gradient(weight)
            }
        self._may_update = False
        for parameter in self.pieces.parameters.values():
            if isinstance(parameter.grad, ShardedGradient):
                parameter.grad = None

    # --- what train_step must not use --------------------------------------------------------------------------

    def _mark_gradients(self, names: Iterable[str]) -> None:
        for name in names:
            parameter = self.pieces.parameters[name]
            parameter.grad = ShardedGradient.of(
                parameter,
                f"train_step or a hook of the optimizer uses the gradient of '{name}', or adds to it in another backward pass, but each worker has only a "
                "part of it. Clip with dist.clip(norm), scale with precision: fp16, and add up with "
                f"hyperparameters.accumulate. {self.for_whole_gradients}",
            )

    def _protect_weights(self) -> None:
        stale = self.pieces.changed if self.keeps_whole_model else self.pieces.cut
        if stale:  # also in the default step: hooks of the optimizer run in it
            self._guard.protect({name: self.pieces.parameters[name] for name in stale})

    def _weights_are_sharded(self, name: str) -> str:
        since = "optimizer.step()" if self.keeps_whole_model else "dist.backward"
        return (
            f"train_step or a hook of the optimizer uses the parameter '{name}' after {since}, when each worker has only a "
            f"part of its values. {self.for_whole_weights}"
        )


def _optimized(state: TrainState) -> list[nn.Parameter]:
    return [
        parameter
        for optimizer in optimizers_of(state).values()
        for parameter in parameters_of(optimizer)
    ]


def _has_pending_gradient(parameter: Tensor) -> bool:
    """Return whether ``parameter`` has a sharded gradient that has not been cleared."""
    return isinstance(parameter.grad, ShardedGradient) and not parameter.grad.is_zeroed
