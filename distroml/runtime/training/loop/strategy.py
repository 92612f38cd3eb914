"""``Strategy``: how the ranks of a job share its state and its work.

A state is a **common part**, equal on all ranks, and **pieces**, each of which few ranks hold (``model.layout``). Tensors
have the same names under all strategies, so recovery, checkpoints and digests need not know which one runs. A strategy lives
as long as its process, which calls::

    new_state()                                      once
    join(rank_context)                                       in each generation, when the ranks have met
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
    """One rank's place in one generation."""

    group: RankGroup
    shards: LogicalShards
    layout: Layout
    line: DeviceGroup | None = None
    """Connects the ranks' GPUs, if they have some."""


class Strategy(StepRules):
    """Base of all strategies. By default there are no pieces, and everything is common."""

    torch_parts: ClassVar[tuple[Part, ...]] = (Part.TRAINING,)
    """The private names of torch that it needs."""
    stage_recorder: StageRecorder | None = None
    """To be told what the passes compute, if there are ``teams``."""
    last_stages: StageRecorder | None = None
    """What it was told of the last pass; without one, which results were finite, while ``probe`` is on."""
    shards_optimizers = False
    """Whether its pieces hold the optimizers' state."""
    keeps_whole_model = True
    """Whether each rank has all parameters between steps."""
    rank_context: RankContext
    """Of the newest generation. Until ``take`` has been called the pieces are still those of an earlier one."""

    def __init__(self, adapter: FrameworkAdapter) -> None:
        super().__init__(adapter.spec)
        self.adapter = adapter
        self.kept: dict[int, dict[int, StateBlob]] = {}
        """Versions beside the present one that a recovery may use, by step and piece. Emptied before ``take``."""

    # --- generations -------------------------------------------------------------------------------------------

    def new_state(self) -> TrainState:
        """A state that has completed no step."""
        return self.adapter.new_state()

    def outline(self, state: TrainState) -> dict[str, Tensor]:
        """The whole tensors of a new state's model, named as in checkpoints, on the meta device."""
        tensors = model_of(self.adapter.serialize_state(state))
        return {name: tensor.to("meta") for name, tensor in tensors.items()}

    def load_weights(self, state: TrainState, file: str) -> int:
        """Make a file's weights those that a new state begins with, and count its tensors."""
        return first_weights_of(self.adapter).load(state, file)

    def join(self, rank_context: RankContext) -> None:
        """The ranks have met."""
        self.rank_context = rank_context

    def begin(self, run: Run) -> None:
        """All of ``run`` is in place for this generation."""

    def leave(self) -> None:
        """The generation is over, maybe within a step or before ``join``. The pieces stay."""

    # --- the state at rest -------------------------------------------------------------------------------------

    def before_saving(self, state: TrainState) -> None:
        """All ranks are about to save a checkpoint. May wait for other ranks."""

    def serialize_state(self, state: TrainState) -> StateBlob:
        """The common part, of a new state too."""
        blob = self.adapter.serialize_state(state)
        reserved = [name for name in blob.tensors if name.startswith(STRATEGY_PREFIX)]
        if reserved and has_pieces(self.spec):
            raise DistroMLError(
                f"serialize_state returns a tensor '{reserved[0]}', but in this job names that begin with "
                f"'{STRATEGY_PREFIX}' belong to the strategy. Give it another name."
            )
        return blob

    def restore_state(self, state: TrainState, blob: StateBlob) -> TrainState:
        """Take over a common part, which may be from a checkpoint of any strategy."""
        return self.adapter.restore_state(state, blob)

    def region_of(self, piece: int, name: str, shape: tuple[int, ...]) -> Region | None:
        """What a piece, or ``COMMON``, has of a checkpoint's tensor; None: nothing."""
        is_common = piece == COMMON and not name.startswith(STRATEGY_PREFIX)
        return Region.whole(shape) if is_common else None

    def initial(self, state: TrainState, piece: int) -> StateBlob:
        """A piece of a new state."""
        return StateBlob({}, {})

    def give(self, state: TrainState) -> dict[int, StateBlob]:
        """The pieces that this rank has as of ``state.step``; their tensors are the live ones."""
        return {}

    def take(self, state: TrainState, pieces: Mapping[int, StateBlob]) -> None:
        """Hold these pieces from now on, and no others.

        Their tensors may be kept without a copy; some are those that ``give`` returned. What is missing, such as an
        optimizer's state or tensors with ``STRATEGY_PREFIX``, is reset.
        """

    def owned(self, state: TrainState) -> list[StateBlob]:
        """The pieces that this rank saves."""
        held = self.give(state)
        return (
            [held[one] for one in self.rank_context.layout.owned_by(self.rank_context.group.rank)]
            if held
            else []
        )

    # --- steps -------------------------------------------------------------------------------------------------

    @property
    def repeats_steps(self) -> bool:
        """Whether all ranks can withdraw a pass over a step together, as trials and ``StepRepeated`` need it."""
        return True

    @property
    def steps_per_round(self) -> int:
        """The number of steps between the boundaries at which the ranks can evaluate and save."""
        return 1

    @property
    def teams(self) -> list[list[int]]:
        """The logical shards of each group of positions that compute theirs together; none: each rank computes its own."""
        return []

    def refresh(self, state: TrainState) -> None:
        """Derive from the pieces what the model computes with, unless it is current. May wait for other ranks."""

    def outdate(self) -> None:
        """Have the next ``refresh`` derive everything again."""

    def weights(self, state: TrainState) -> Mapping[int, Sequence[Tensor]]:
        """What steps compute with, by piece, as far as all its holders have the same until the update."""
        return {COMMON: list(state.model.parameters())}

    def take_step(self, attempt: StepAttempt) -> AttemptResult:
        """Run an attempt at a step, within whatever this strategy needs around it."""
        return attempt.run()

    def skip_step(self, state: TrainState) -> None:
        """In the place of ``take_step``: the pieces are about to be those of the next step as they are. May wait for other ranks."""

    def after_step(self, run: Run, *, lasting: bool) -> None:
        """A step is complete. May wait for other ranks.

        Args:
            lasting: no recovery may go back behind it, since a checkpoint or the end of the generation follows.
        """

    def evaluate(self, state: TrainState, dist: Dist) -> Any:
        """What the adapter's ``evaluate`` returns."""
        return self.adapter.evaluate(state, dist)
