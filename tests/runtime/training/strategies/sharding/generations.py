"""Trains an adapter in threads, on new ranks in each generation, which get the state as a checkpoint would give it."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, cast

import torch
from torch import Tensor

from distroml.model.layout.pieces import COMMON
from distroml.model.layout.placement import layout_of
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.checkpointing.digest import state_digest
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.loop.step_runner import StepRunner
from distroml.runtime.training.loop.strategy import RankContext
from distroml.runtime.training.loop.training import Training
from distroml.runtime.training.state.train_state import StateBlob
from distroml.runtime.training.step.context import StepContext
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.strategies.registry import stepper_of, strategy_of
from distroml.spec import JobSpec
from tests.runtime.worker.loops import Batches, Link, spec_of
from tests.runtime.worker.rank_threads import run_ranks

STEPS = 10


class _WholeDataset(Batches):
    def __init__(self, columns: Sequence[Tensor]) -> None:
        super().__init__()
        self._columns = columns

    def at(self, step: int, dist: Dist) -> list[LocalBatch]:
        count, total = dist.shards.count, len(self._columns[0])
        parts = [[one[shard::count].clone() for one in self._columns] for shard in dist.shards.mine]
        return [LocalBatch(tuple(part), len(part[0]), total, 0, False) for part in parts]


@dataclass
class Trained:
    ranks: list[Rank]
    state: StateBlob
    step: int

    @property
    def digest(self) -> str:
        return state_digest(self.state)


class Rank:
    def __init__(self, kind: type[FrameworkAdapter], spec: JobSpec) -> None:
        torch.manual_seed(0)
        self.adapter = kind()
        self.adapter.spec = spec
        self.adapter.init_distributed(cast(Any, None))
        self.strategy: Any = strategy_of(self.adapter)
        self.run = Run(self.strategy.new_state())
        self.sent_bytes = 0

    def live(self, group: RankGroup, before: Trained | None, steps: int) -> list[StateBlob]:
        """Returns the common part and all pieces that it holds."""
        torch.init_num_threads()  # else a new thread's first products ignore the setting
        strategy, run, spec = self.strategy, self.run, self.adapter.spec
        dist = Dist(group, spec.resources.workers)
        strategy.join(
            RankContext(group, dist.shards, layout_of(spec, "abcdefgh"[: group.world_size]))
        )
        mine = strategy.rank_context.layout.held_by(group.rank)
        if before is None:
            strategy.take(run.state, {one: strategy.initial(run.state, one) for one in mine})
        else:
            run.take(strategy, self._read(before.state, COMMON), before.step)
            strategy.take(run.state, {one: self._read(before.state, one) for one in mine})
        strategy.begin(run)
        also, optimizers = self.adapter.trained_beside(run.state)
        runner = StepRunner(strategy, StepContext(dist, spec, count_units=run.control.count_units))
        runner.context.attach(run.state, strategy, also=also, optimizers=optimizers)
        source: Any = _WholeDataset(cast(Any, self.adapter.build_dataset(spec))[:])
        try:
            training = Training(runner, run, source, cast(Any, Link()), None, steps, lambda: 0)
            training.train(stepper_of(training))
        finally:
            runner.close()
        self.sent_bytes = group.traffic.sent_bytes
        strategy.before_saving(run.state)
        return [run.blob(strategy), *strategy.give(run.state).values()]

    def _read(self, state: StateBlob, piece: int) -> StateBlob:
        blob = StateBlob({}, copy.deepcopy(state.values) if piece == COMMON else {})
        for name, tensor in state.tensors.items():
            if (region := self.strategy.region_of(piece, name, tuple(tensor.shape))) is not None:
                blob.tensors[name] = tensor[region.index].clone()
        return blob


def train(
    kind: Any,
    workers: int = 3,
    *,
    ranks: int | None = None,
    steps: int = STEPS,
    before: Trained | None = None,
    **fields: Any,
) -> Trained:
    """One generation, up to the step ``steps``."""
    spec = spec_of(resources={"workers": workers}, **kind.asks | fields)
    members = [Rank(kind, spec) for _ in range(ranks or workers)]
    told = run_ranks(len(members), lambda group: members[group.rank].live(group, before, steps))
    return Trained(members, _joined([blob for blobs in told for blob in blobs]), steps)


def _joined(blobs: list[StateBlob]) -> StateBlob:
    """The whole state. All holders of a region must have the same bits."""
    whole: dict[str, Tensor] = {}
    digests: dict[tuple[str, Region], str] = {}
    for blob in blobs:
        for name, tensor in blob.tensors.items():
            region = blob.regions.get(name) or Region.whole(tensor.shape)
            digest = state_digest(StateBlob({name: tensor}, {}))
            assert digests.setdefault((name, region), digest) == digest, name
            whole.setdefault(name, tensor.new_zeros(region.shape))[region.index] = tensor
    return StateBlob(whole, blobs[0].values)
