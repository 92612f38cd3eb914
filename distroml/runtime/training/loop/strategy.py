"""``Strategy``: how the ranks of a job share its state and its work.

A state is a **common part**, equal on all ranks, and **pieces**, each of which few ranks hold (``model.layout``). Tensors
have the same names under all strategies, so recovery, checkpoints and digests need not know which one runs. A strategy lives
as long as its process, which calls::

    new_state()                                      once
    join(rank_context)                               in each generation, when the ranks have met
        give, initial, region_of                     while they find out what to resume from; these change nothing
        restore_state(state, common)                 if this rank's common part is another
        take(state, pieces)                          if the layout has pieces; these two must not wait for other ranks
        begin(run)
        exchange(...)                                see ``StepRules``
        refresh, take_step, after_step               each step; or skip_step, after_step
        refresh, evaluate                            now and then
        serialize_state, give                        for checkpoints and the digest
    leave()                                          however the generation ends
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor

from distroml.errors import DistroMLError
from distroml.model.layout.pieces import COMMON, Layout
from distroml.model.layout.placement import has_pieces
from distroml.runtime.checkpoint.format.manifest import STRATEGY_PREFIX
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.checkpointing.checkpointer import model_of
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.backends.nccl import DeviceGroup
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.health.stage_results import StageRecorder
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.state.initialization.initial_weights import first_weights_of
from distroml.runtime.training.state.train_state import StateBlob, TrainState
from distroml.runtime.training.step.attempt import AttemptResult, StepAttempt
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.step.rules import StepRules
from distroml.runtime.training.torch_compat import Part


@dataclass(frozen=True)
class RankContext:
    """One rank's process group, logical shards and state layout in one generation."""

    group: RankGroup
    shards: LogicalShards
    layout: Layout
    line: DeviceGroup | None = None
    """The group that connects the ranks' GPUs, if they have any."""


class Strategy(StepRules):
    """Base of all strategies. By default there are no pieces, and everything is common."""

    torch_parts: ClassVar[tuple[Part, ...]] = (Part.TRAINING,)
    """The groups of private torch APIs that this strategy needs."""
    stage_recorder: StageRecorder | None = None
    """The recorder that receives the results of the passes, if there are ``teams``."""
    last_stages: StageRecorder | None = None
    """The record of the last pass. Without a ``stage_recorder``, it only has finiteness, while ``probe`` is on."""
    shards_optimizers = False
    """Whether the pieces hold the optimizers' state."""
    keeps_whole_model = True
    """Whether each rank has all parameters between steps."""
    rank_context: RankContext
    """The context of the latest generation. The pieces belong to an earlier one until ``take`` is called."""

    def __init__(self, adapter: FrameworkAdapter) -> None:
        super().__init__(adapter.spec)
        self.adapter = adapter
        self.kept: dict[int, dict[int, StateBlob]] = {}
        """Other versions of the state that a recovery may use, by step and piece. Cleared before ``take``."""

    # --- generations -------------------------------------------------------------------------------------------

    def new_state(self) -> TrainState:
        """Create the state of step 0."""
        return self.adapter.new_state()

    def outline(self, state: TrainState) -> dict[str, Tensor]:
        """Return the unsharded tensors of a new state's model on the meta device, by checkpoint name."""
        tensors = model_of(self.adapter.serialize_state(state))
        return {name: tensor.to("meta") for name, tensor in tensors.items()}

    def load_weights(self, state: TrainState, file: str) -> int:
        """Use the weights in ``file`` as a new state's initial ones, and return the number of tensors."""
        return first_weights_of(self.adapter).load(state, file)

    def join(self, rank_context: RankContext) -> None:
        """Enter a generation, after its ranks have connected and before they recover the state."""
        self.rank_context = rank_context

    def begin(self, run: Run) -> None:
        """Prepare for training, once ``run`` is fully recovered in this generation."""

    def leave(self) -> None:
        """Release the generation's resources, but keep the pieces. May be called mid-step or before ``join``."""

    # --- saving and restoring the state ------------------------------------------------------------------------

    def before_saving(self, state: TrainState) -> None:
        """Called on all ranks before they save a checkpoint. May wait for other ranks."""

    def serialize_state(self, state: TrainState) -> StateBlob:
        """Serialize the part of the state that is common to all ranks. This also works on a new state."""
        blob = self.adapter.serialize_state(state)
        reserved = [name for name in blob.tensors if name.startswith(STRATEGY_PREFIX)]
        if reserved and has_pieces(self.spec):
            raise DistroMLError(
                f"serialize_state returns a tensor '{reserved[0]}', but in this job names that begin with "
                f"'{STRATEGY_PREFIX}' belong to the strategy. Give it another name."
            )
        return blob

    def restore_state(self, state: TrainState, blob: StateBlob) -> TrainState:
        """Restore the common part of the state, which may come from a checkpoint of any strategy."""
        return self.adapter.restore_state(state, blob)

    def region_of(self, piece: int, name: str, shape: tuple[int, ...]) -> Region | None:
        """Return the region of a checkpoint tensor that belongs to ``piece`` (or ``COMMON``), or None."""
        is_common = piece == COMMON and not name.startswith(STRATEGY_PREFIX)
        return Region.whole(shape) if is_common else None

    def initial(self, state: TrainState, piece: int) -> StateBlob:
        """Return the initial contents of ``piece`` for a new state."""
        return StateBlob({}, {})

    def give(self, state: TrainState) -> dict[int, StateBlob]:
        """Return this rank's pieces of the sharded state as of ``state.step``, without copying their tensors."""
        return {}

    def take(self, state: TrainState, pieces: Mapping[int, StateBlob]) -> None:
        """Replace all of this rank's pieces of the sharded state with ``pieces``.

        Their tensors may be kept without a copy; some are those that ``give`` returned. What is missing, such as an
        optimizer's state or tensors with ``STRATEGY_PREFIX``, is reset.
        """

    def owned(self, state: TrainState) -> list[StateBlob]:
        """Return the pieces that this rank writes to checkpoints."""
        held = self.give(state)
        return (
            [
                held[piece]
                for piece in self.rank_context.layout.owned_by(self.rank_context.group.rank)
            ]
            if held
            else []
        )

    # --- steps -------------------------------------------------------------------------------------------------

    @property
    def repeats_steps(self) -> bool:
        """Whether all ranks can roll back and recompute a step together, as health checks require."""
        return True

    @property
    def steps_per_round(self) -> int:
        """The number of steps between the boundaries at which the ranks can evaluate and save."""
        return 1

    @property
    def teams(self) -> list[list[int]]:
        """The logical shards of each team of ranks that compute together. Empty if each rank computes alone."""
        return []

    def refresh(self, state: TrainState) -> None:
        """Rebuild the model's working weights from the pieces if they are stale. May wait for other ranks."""

    def mark_stale(self) -> None:
        """Mark the working weights as stale, so that the next ``refresh`` rebuilds them."""

    def weights(self, state: TrainState) -> Mapping[int, Sequence[Tensor]]:
        """Return the working weights, by piece, that are identical on all holders until the update."""
        return {COMMON: list(state.model.parameters())}

    def take_step(self, attempt: StepAttempt) -> AttemptResult:
        """Run an attempt at a step, within whatever this strategy needs around it."""
        return attempt.run()

    def skip_step(self, state: TrainState) -> None:
        """Carry the pieces over to the next step unchanged, instead of ``take_step``. May wait for other ranks."""

    def after_step(self, run: Run, *, lasting: bool) -> None:
        """Called after a step is complete. May wait for other ranks.

        Args:
            lasting: whether no recovery may roll back past this step, because a checkpoint or the end of the generation
                follows.
        """

    def evaluate(self, state: TrainState, dist: Dist) -> Any:
        """Run the adapter's ``evaluate`` and return its result."""
        return self.adapter.evaluate(state, dist)
