"""Whole step loops without processes: ranks in threads, with real collectives and a link that keeps what it is told."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any, cast

import torch
from torch import Tensor, nn

from distroml.model.reports import DataCursor
from distroml.runtime.control.messages import MetricRecord
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.loop.step_runner import StepRunner
from distroml.runtime.training.loop.synchronous import SynchronousStepper
from distroml.runtime.training.loop.training import Training
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.context import StepContext
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.strategies.data_parallel import DataParallel
from distroml.spec import JobSpec, convert_spec
from tests.runtime.worker.rank_threads import run_ranks

torch.manual_seed(0)
MODEL = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
SAMPLES = 8
"""The number of samples in a global batch."""


def spec_of(**document: Any) -> JobSpec:
    return convert_spec({"entrypoint": "loops:Plain", **document})


class Plain(FrameworkAdapter):
    """Learns the sum of its inputs."""

    def __init__(self, spec: JobSpec) -> None:
        self.spec = spec

    def build_model(self, spec: JobSpec) -> nn.Module:
        return copy.deepcopy(MODEL)

    def build_optimizer(self, spec: JobSpec, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=0.1)

    def loss(self, outputs: Tensor, batch: Any) -> Tensor:
        return (outputs - batch[1]).square().mean()


class Batches:
    """Any step's batch by its number; ``epoch_steps`` of them are an epoch."""

    digest = "loops"
    has_ids = False

    def __init__(self, epoch_steps: int = 5) -> None:
        self.batches_per_epoch = epoch_steps

    def cursor(self, step: int) -> DataCursor:
        epoch, batch = divmod(step, self.batches_per_epoch)
        return DataCursor(epoch=epoch, batch=batch)

    def values(self) -> dict[str, Any]:
        return {}

    def position(self, step: int, shards: int) -> None:
        return None

    def at(self, step: int, dist: Dist) -> list[LocalBatch]:
        cursor = self.cursor(step)
        return shards_of(step, dist, cursor, ends=cursor.batch == self.batches_per_epoch - 1)


def shards_of(step: int, dist: Dist, cursor: DataCursor, *, ends: bool) -> list[LocalBatch]:
    inputs = torch.randn(SAMPLES, 4, generator=torch.Generator().manual_seed(step))
    parts = [inputs[shard :: dist.shards.count].contiguous() for shard in range(dist.shards.count)]
    return [
        LocalBatch(
            (parts[shard], parts[shard].sum(1, keepdim=True)),
            len(parts[shard]),
            SAMPLES,
            cursor.epoch,
            ends,
        )
        for shard in dist.shards.mine
    ]


class Link:
    """Keeps the records that it is given."""

    def __init__(self) -> None:
        self.records: list[MetricRecord] = []

    def progress(self, position: object, records: Any = ()) -> None:
        self.records += records

    def series(self, name: str) -> dict[int, float]:
        return {one.step: one.values[name] for one in self.records if name in one.values}


class Rank:
    """One rank's adapter and run, which outlive a generation."""

    def __init__(self, adapter: FrameworkAdapter, source: Any = None) -> None:
        self.adapter, self.source = adapter, source or Batches()
        self.run = Run(adapter.new_state())
        self._builder = adapter  # a test may replace it, but it owns what is known of the model
        self.link = Link()
        self.checkpointer: Any = None
        self.training: Training | None = None

    def live(self, group: RankGroup, total_steps: int | None) -> Training:
        shards = self.adapter.spec.resources.workers
        dist = Dist(group, shards)
        context = StepContext(dist, self.adapter.spec, count_units=self.run.control.count_units)
        context.attach(self.run.state)
        self.training = Training(
            runner=StepRunner(DataParallel(self.adapter), context),
            run=self.run,
            source=self.source,
            link=cast(Any, self.link),
            checkpointer=self.checkpointer,
            total_steps=total_steps,
            flags=lambda: 0,
        )
        try:
            assert self.training.train(SynchronousStepper(self.training)) == 0
        finally:
            self.training.runner.close()
        return self.training

    def weights(self) -> dict[str, Tensor]:
        return {name: one.clone() for name, one in self.run.state.model.state_dict().items()}

    def copy_to(self, other: Rank) -> None:
        """What a rank that is behind is given."""
        blob = copy.deepcopy(self.run.blob(self.adapter))
        other.run.take(other.adapter, blob, self.run.state.step, list(self.run.records))


def train(ranks: list[Rank], total_steps: int | None = 10) -> list[Training]:
    """One generation of all ``ranks``, to the end of the run."""
    return run_ranks(len(ranks), lambda group: ranks[group.rank].live(group, total_steps))


def ranks_of(
    adapter: Callable[[JobSpec], FrameworkAdapter], count: int = 1, **document: Any
) -> list[Rank]:
    spec = spec_of(**{"resources": {"workers": count}, **document})
    return [Rank(adapter(spec)) for _ in range(count)]


def same_weights(first: Rank, second: Rank) -> None:
    others = second.weights()
    for name, value in first.weights().items():
        assert torch.equal(value, others[name]), name


Step = tuple[TrainState, dict[str, Any]]
