"""The two types of sharded state in an elastic run: optimizer state and error feedback."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import replace

import torch
from torch import Tensor, nn

from distroml.model.layout.pieces import Layout
from distroml.model.layout.placement import layout_of_shards
from distroml.model.layout.versions import moves_to
from distroml.runtime.checkpoint.format.manifest import MODEL_PREFIX, STRATEGY_PREFIX
from distroml.runtime.script.inside.elastic.peers import gather
from distroml.runtime.script.inside.elastic.recovery.state import State
from distroml.runtime.script.inside.elastic.state.snapshot import ByPiece, Snapshot
from distroml.runtime.script.inside.state.capture.memory import host_copies
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.gradients.compression.feedback import ErrorFeedback
from distroml.runtime.training.recovery.transfer import send_pieces
from distroml.runtime.training.state.modules.module_names import parameters_by_name
from distroml.runtime.training.state.train_state import StateBlob
from distroml.runtime.training.strategies.sharding.optimizers.kinds import needing_whole
from distroml.runtime.training.strategies.sharding.pieces import Pieces
from distroml.runtime.training.strategies.sharding.transport import Transport
from distroml.runtime.training.strategies.sharding.weights import Weights
from distroml.runtime.training.strategies.zero_cut import cut_of
from distroml.spec import JobSpec


class PieceState(ABC):
    """The sharded part of a script's state.

    The state is split into ``resources.workers`` fixed shards, called pieces, regardless of the world size. The rest,
    called the common part, is replicated on all ranks.
    """

    copied = "the state (copy_every)"
    """The name, for messages, of the state that is copied periodically, and of the setting that controls it."""
    layout: Layout
    _group: RankGroup

    def __init__(self, state: State, spec: JobSpec) -> None:
        self._state, self._spec = state, spec
        self.count = spec.resources.workers

    @abstractmethod
    def join(self, group: RankGroup, nodes: Sequence[str]) -> None:
        """Compute ``layout``, which assigns the state's shards to the ranks of a new generation."""

    @abstractmethod
    def restore(self, snapshot: Snapshot) -> ByPiece:
        """Restore this rank's state from a memory snapshot, and return the shards that it must hold for recovery."""

    def is_due(self, step: int) -> bool:
        """Return whether a memory snapshot is due after ``step``."""
        return True

    @abstractmethod
    def update_buddies(self) -> None:
        """Update the redundant copies of each shard on other ranks. Call this before ``copy`` or ``live``."""

    @abstractmethod
    def live(self) -> tuple[StateBlob, ByPiece]:
        """Return the replicated state and this rank's shards, with tensors that later steps may change."""

    @abstractmethod
    def copy(self, reuse: Snapshot | None) -> tuple[StateBlob, ByPiece]:
        """Copy the replicated state and this rank's shards to host memory. See ``State.copy`` for ``reuse``."""

    @abstractmethod
    def split(self, whole: Snapshot) -> Snapshot:
        """Split an unsharded memory snapshot into its replicated part and all of its shards."""

    @abstractmethod
    def merge(self, snapshot: Snapshot) -> Snapshot:
        """Merge all shards of a memory snapshot into whole tensors, reversing ``split``."""


class ShardedOptimizers(PieceState):
    """Optimizer state that is sharded over the ranks, for the ``zero`` strategy.

    Weights and gradients stay whole, because a script may use them in any way.

    Args:
        updated: called with the changed parameters after each optimizer step. It must call ``gather_weights``.

    Raises:
        DistroMLError: an optimizer cannot be sharded.
    """

    _weights: Weights

    def __init__(
        self,
        state: State,
        spec: JobSpec,
        updated: Callable[[ShardedOptimizers, list[nn.Parameter]], None],
    ) -> None:
        super().__init__(state, spec)
        model, optimizers = state.train_state.model, state.train_state.optimizer
        named = parameters_by_name(model)
        cut = cut_of(state.train_state, self.count, needing_whole(optimizers, named))
        self._pieces = Pieces(model, optimizers, cut, state.device, in_model=True)
        self._pieces.after_update = lambda names: updated(self, [named[name] for name in names])

    def join(self, group: RankGroup, nodes: Sequence[str]) -> None:
        self._group = group
        self.layout = layout_of_shards(self._spec, self.count, nodes, group.locations)
        self._weights = Weights(self._pieces, Transport(group, self._state.device), self.layout)

    def gather_weights(self) -> None:
        """Gather the slices of the weights that other ranks have updated."""
        gather(self._group, "optimizer.step()", b"")
        self._weights.gather()

    def restore(self, snapshot: Snapshot) -> ByPiece:
        pieces, rank = self._pieces, self._group.rank
        if pieces.held and pieces.device != CPU:
            pieces.take({})  # or the device holds the old and the new state at once
        with pieces.set_aside():
            self._state.restore(snapshot, rank)
        # Copy the slices, because views would keep the whole tensors in memory.
        held = {
            piece: host_copies(snapshot.pieces[piece].tensors)
            for piece in self.layout.held_by(rank)
        }
        pieces.take(
            {
                piece: StateBlob(pieces.initial(piece).tensors | host_copies(slots), {})
                for piece, slots in held.items()
            }
        )
        pieces.changed.clear()
        return {piece: StateBlob(slots, {}) for piece, slots in held.items()}

    def update_buddies(self) -> None:
        self._pieces.share_plain_slots(self._group)

    def live(self) -> tuple[StateBlob, ByPiece]:
        slots = {
            piece: {name: tensor for name, tensor in blob.tensors.items() if self._is_slot(name)}
            for piece, blob in self._pieces.give().items()
        }
        with self._pieces.set_aside():
            common = self._state.live()
        return common, {piece: StateBlob(tensors, {}) for piece, tensors in slots.items()}

    def copy(self, reuse: Snapshot | None) -> tuple[StateBlob, ByPiece]:
        return self._state.copy(*self.live(), reuse)

    def split(self, whole: Snapshot) -> Snapshot:
        common = dict(whole.shared.tensors)
        pieces = {piece: StateBlob({}, {}) for piece in range(self.count)}
        for name in filter(self._is_slot, whole.shared.tensors):
            tensor = common.pop(name)
            for piece, blob in pieces.items():
                if region := self._pieces.region_of(piece, name, tuple(tensor.shape)):
                    blob.tensors[name] = tensor[region.index]
        return replace(whole, shared=StateBlob(common, whole.shared.values), pieces=pieces)

    def merge(self, snapshot: Snapshot) -> Snapshot:
        slots: dict[str, Tensor] = {}
        for piece, blob in snapshot.pieces.items():
            for name, part in blob.tensors.items():
                region = self._pieces.cut[self._pieces.parameter_of(name) or ""][piece]
                if part.shape != region.sizes:  # such as a count of steps
                    slots[name] = part
                    continue
                if name not in slots:
                    slots[name] = torch.empty(region.shape, dtype=part.dtype, device="cpu")
                slots[name][region.index] = part
        return _whole(snapshot, slots)

    def _is_slot(self, name: str) -> bool:
        """Return whether ``name`` refers to a parameter's optimizer state."""
        return not name.startswith(MODEL_PREFIX) and self._pieces.parameter_of(name) is not None


class FeedbackPieces(PieceState):
    """The error feedback (residuals) of gradient compression, in which shard i belongs to rank i.

    Shards beyond the last rank have no residuals, and all ranks hold them.
    """

    copied = "the error feedback (compression.copy_every_n_steps)"

    def __init__(self, state: State, spec: JobSpec, feedback: ErrorFeedback) -> None:
        super().__init__(state, spec)
        self._feedback = feedback
        self._of_others: ByPiece = {}

    def join(self, group: RankGroup, nodes: Sequence[str]) -> None:
        self._group = group
        self.layout = layout_of_shards(self._spec, group.world_size, nodes, group.locations)

    def restore(self, snapshot: Snapshot) -> ByPiece:
        rank = self._group.rank
        self._state.restore(snapshot, rank)
        self._feedback.load([snapshot.pieces[rank]])
        return {piece: snapshot.pieces[piece] for piece in self.layout.held_by(rank)} | self._own()

    def is_due(self, step: int) -> bool:
        return step % self._spec.compression.copy_every_n_steps == 0

    def update_buddies(self) -> None:
        group = self._group
        moves = moves_to(self.layout, [[rank] for rank in range(group.world_size)])
        with group.traffic.instead_of(0):
            self._of_others = send_pieces(group, moves, self._own())

    def live(self) -> tuple[StateBlob, ByPiece]:
        return self._state.live(), self._of_others | self._own()

    def copy(self, reuse: Snapshot | None) -> tuple[StateBlob, ByPiece]:
        common, pieces = self.live()  # these pieces are copies already
        return self._state.copy(common, {}, reuse)[0], pieces

    def split(self, whole: Snapshot) -> Snapshot:
        saved, named_tensors = ErrorFeedback(), whole.shared.tensors.items()
        saved.load([whole.shared])
        common = {
            name: tensor for name, tensor in named_tensors if not name.startswith(STRATEGY_PREFIX)
        }
        pieces = {piece: saved.piece(piece) for piece in range(self.count)}
        return replace(whole, shared=StateBlob(common, whole.shared.values), pieces=pieces)

    def merge(self, snapshot: Snapshot) -> Snapshot:
        blobs = snapshot.pieces.values()
        return _whole(
            snapshot, {name: tensor for blob in blobs for name, tensor in blob.tensors.items()}
        )

    def _own(self) -> ByPiece:
        pieces = (self._group.rank, *range(self._group.world_size, self.count))
        return {piece: self._feedback.piece(piece) for piece in pieces}


def _whole(snapshot: Snapshot, tensors: dict[str, Tensor]) -> Snapshot:
    shared = StateBlob(snapshot.shared.tensors | tensors, snapshot.shared.values)
    return Snapshot(snapshot.step, shared, snapshot.own, snapshot.world_size)
