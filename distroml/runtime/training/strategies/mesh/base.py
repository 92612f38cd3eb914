"""``MeshStrategy``: the base of ``pipeline``, ``tensor`` and ``hybrid``, where several ranks compute one copy of the model together.

The three differ only in the axes that their mesh may have. A step first runs all forward and backward passes, which change
nothing. Then the gradients go to the holders of the pieces, and the step ends as under any strategy with a sharded state.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from distroml.errors import DistroMLError
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.gradients.reduction import Line
from distroml.runtime.training.gradients.trained_parameters import TrainedParameters
from distroml.runtime.training.health.stage_results import StageRecorder
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.modules.meta_parameters import hollow
from distroml.runtime.training.state.modules.module_names import parameters_by_name
from distroml.runtime.training.state.train_state import StateBlob, TrainState, optimizers_of
from distroml.runtime.training.state.values.stateful import parameters_of
from distroml.runtime.training.step.attempt import AttemptResult, StepAttempt
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.step.rules import GradientExchange
from distroml.runtime.training.strategies.mesh.evaluation import serving
from distroml.runtime.training.strategies.mesh.local_stages import LocalStages
from distroml.runtime.training.strategies.mesh.passes import Passes
from distroml.runtime.training.strategies.mesh.split_model import SplitModel
from distroml.runtime.training.strategies.mesh.sums import GradientSums
from distroml.runtime.training.strategies.mesh.update import Update
from distroml.runtime.training.strategies.sharding.base import ShardedStrategy
from distroml.runtime.training.strategies.sharding.cutting import Cut
from distroml.runtime.training.strategies.sharding.optimizers.kinds import (
    check_region,
    of_other_optimizers,
    updates_by,
)
from distroml.runtime.training.torch_compat import Part


class MeshStrategy(ShardedStrategy):
    """The base of pipeline and tensor parallelism, with one piece per pipeline, shard and tensor coordinate."""

    torch_parts = (*ShardedStrategy.torch_parts, Part.MESH)
    sums_after_passes = True
    _split: SplitModel
    _local: LocalStages
    _gradients: GradientSums
    _trained: TrainedParameters
    _is_checked = False

    def cut(self, state: TrainState, whole: Collection[str]) -> Cut:
        optimizers, named = optimizers_of(state), parameters_by_name(state.model)
        if arithmetic_flags.shards_custom_optimizers():
            whole = {*whole, *of_other_optimizers(optimizers, named)}
        self._split = SplitModel(self.adapter, state.model, whole)
        for optimizer in optimizers.values():
            by, own = updates_by(optimizer), set(parameters_of(optimizer))
            for weight in self._split.weights:
                if weight.parameter in own:
                    check_region(optimizer, by, weight.name, weight.region)
        return self._split.cut()

    def take(self, state: TrainState, pieces: Mapping[int, StateBlob]) -> None:
        super().take(state, pieces)
        for parameter in self.pieces.parameters.values():
            hollow(parameter, self.adapter.device)
        self._local = LocalStages(self._split, self.pieces, self.rank_context, self.transport)

    def exchange(
        self, trained: TrainedParameters, group: RankGroup, shards: LogicalShards, line: Line | None
    ) -> GradientExchange:
        self._gradients = GradientSums(
            self.spec, self._local, self.sums, self.gradients_summed, self.probe
        )
        self._trained = trained
        return self._gradients

    @property
    def teams(self) -> list[list[int]]:
        return [list(team.readers) for team in self._local.teams]

    def refresh(self, state: TrainState) -> None:
        self._local.gather()

    def take_step(self, attempt: StepAttempt) -> AttemptResult:
        with self.stepping(attempt):
            with self._local.guarded():
                passes = Passes(self.adapter, attempt, self._local, self._gradients)
                if self.spec.entrypoint and attempt.dist.rank == 0 and not self._is_checked:
                    passes.check()
                    self._is_checked = True
                recorder = self.stage_recorder or (StageRecorder() if self.probe.is_on else None)
                reports = passes.run(recorder, wants_outputs=self.has_own_step)
            self.last_stages = recorder
            self.probe.begin()
            self.probe.add(0, recorder.norms() if recorder else ())
            update = Update(self.adapter, reports, has_own_step=self.has_own_step)
            return attempt.run(update)

    def commit(self, state: TrainState) -> None:
        for parameter, name in self._trained.names.items():
            if parameter not in self.pieces.names:
                raise DistroMLError(
                    f"The job trains '{name}', which is not a parameter of the model as build_model made it. With pipeline or tensor "
                    "parallelism make it one, or use the strategy zero."
                )
        super().commit(state)

    def evaluate(self, state: TrainState, dist: Dist) -> Any:
        with self._local.guarded(), serving(self._local, dist):
            return super().evaluate(state, dist)
