"""Partitions a model into a mesh's stages, tensor slices and stored pieces, independently of the number of ranks."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator
from dataclasses import dataclass

from torch import nn

from distroml.model.layout.mesh import Coordinates, mesh_of
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.state.modules.module_names import parameters_by_name
from distroml.runtime.training.strategies.mesh.pipeline.schedules import (
    Action,
    Kind,
    stage_count,
    timetable,
)
from distroml.runtime.training.strategies.mesh.pipeline.stages import stages_of
from distroml.runtime.training.strategies.mesh.teams import Team
from distroml.runtime.training.strategies.mesh.tensor.layers import TensorAxis
from distroml.runtime.training.strategies.sharding.cutting import Cut, split_rows


@dataclass(frozen=True, eq=False)
class Weight:
    """A parameter, or one tensor slice of it, that a stage computes with."""

    name: str
    parameter: nn.Parameter
    tensor_slice: int | None
    region: Region
    stages: tuple[int, ...]
    """The stages that use the weight; several if it is tied."""
    parts: dict[int, Region]
    """The weight's region in each piece that stores it. These pieces belong to its first stage."""
    size_bytes: int

    def users(self, team: Team, stage: int) -> list[int]:
        """Return the ranks of a team's stage that use this weight. All get the same gradient, and the first's is used."""
        ranks = team.ranks_of(stage)
        return ranks if self.tensor_slice is None else [ranks[self.tensor_slice]]

    def index(self, piece: int) -> tuple[slice, ...]:
        """Return the slices that select the part stored in ``piece`` from this weight."""
        part = self.parts[piece]
        begins = (at - own for at, own in zip(part.offsets, self.region.offsets, strict=True))
        return Region(self.region.sizes, tuple(begins), part.sizes).index


class SplitModel:
    """A job's model, partitioned into the stages, tensor slices and stored pieces of its mesh.

    Args:
        whole: the names of the parameters that their optimizer cannot update in shards.

    Raises:
        DistroMLError: the model does not fit the mesh.
    """

    def __init__(self, adapter: FrameworkAdapter, model: nn.Module, whole: Collection[str]) -> None:
        spec = adapter.spec
        mesh, schedule = mesh_of(spec), spec.distributed.schedule
        self.model, self.mesh = model, mesh
        self.stages = stages_of(adapter, model, stage_count(schedule, mesh.pipeline))
        self.last_stage = len(self.stages) - 1
        self.tensor_axis = TensorAxis(adapter, model, mesh.tensor)
        micro_batches = mesh.pipeline * mesh.tensor * spec.hyperparameters.accumulate
        self.timetable = timetable(schedule, mesh.pipeline, micro_batches)
        self.weights = list(self._weights(whole))

    def last_turn(self, stage: int, micro_batch: int) -> int:
        """Return the time slot of the pipeline schedule in which ``stage`` finishes ``micro_batch``."""
        return max(self.timetable.get(Action(kind, stage, micro_batch), 0) for kind in Kind)

    def cut(self) -> Cut:
        cut: Cut = {}
        for weight in self.weights:
            cut.setdefault(weight.name, {}).update(weight.parts)
        return cut

    def _weights(self, whole: Collection[str]) -> Iterator[Weight]:
        load = [0] * self.mesh.pieces
        for name, parameter in parameters_by_name(self.model).items():
            stages = tuple(
                at for at, stage in enumerate(self.stages) if parameter in stage.parameters
            )
            slices: dict[int | None, Region] = {None: Region.whole(parameter.shape)}
            if parameter in self.tensor_axis.regions:
                slices = dict(enumerate(self.tensor_axis.regions[parameter]))
            for tensor_slice, region in slices.items():
                pieces = sorted(self._pieces(stages[0], tensor_slice), key=load.__getitem__)
                regions = [region] if name in whole else split_rows(region, len(pieces))
                parts = dict(zip(pieces, regions, strict=False))
                for piece, part in parts.items():
                    load[piece] += math.prod(part.sizes)
                size_bytes = math.prod(region.sizes) * parameter.itemsize
                yield Weight(name, parameter, tensor_slice, region, stages, parts, size_bytes)

    def _pieces(self, stage: int, tensor_slice: int | None) -> list[int]:
        """Return the pieces that may store a weight. An unsliced weight is spread over the pieces of all slices."""
        mesh = self.mesh
        return [
            mesh.position(Coordinates(pipeline=stage % mesh.pipeline, shard=shard, tensor=tensor))
            for shard in range(mesh.shard)
            for tensor in range(mesh.tensor)
            if tensor_slice in (None, tensor)
        ]
