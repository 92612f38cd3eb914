"""The adapter of the job in ``job.VARIABLE``. It overrides only what that job needs, since the runtime looks at what is overridden."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

import distroml
from tests.runtime.training.generated import data, models, program
from tests.runtime.training.generated.job import VARIABLE, job_of
from tests.runtime.training.generated.order import DIGEST, LOADERS, loader_batches
from tests.runtime.training.generated.seconds import second_of

JOB = job_of(os.environ[VARIABLE])
SHAPE, SECOND = data.SHAPES[JOB.shape], second_of(JOB.second)
BEFORE, AFTER = SECOND.before, SECOND.after
NEEDS_STEP = (
    JOB.own_step
    or JOB.declares == "count"
    or JOB.warms_up
    or JOB.counts_targets
    or JOB.skips_updates
    or JOB.penalty
    or JOB.second
    or JOB.clip in ("dist", "torch")
    or JOB.scheduler == "by_hand"
    or {"unfrozen_later", "frozen_later", "clamped"} & {*JOB.traits}
)


class Samples(list[Any]):
    digest = DIGEST


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self) -> Iterator[Any]:
        return iter(data.samples_of(JOB, JOB.samples))


class Adapter(distroml.FrameworkAdapter):
    second: Any = None
    steps = targets = 0

    def build_model(self, spec: Any) -> nn.Module:
        with torch.device("meta") if JOB.meta else contextlib.nullcontext():
            model = models.network(JOB)
        if not SECOND.is_late:
            self.second = SECOND.build(model)
        return model

    if JOB.meta:

        def init_module(self, name: str, module: nn.Module) -> None:
            super().init_module(name, module)
            models.initialize(name, module)

    if JOB.source in LOADERS:

        def build_dataloader(self, spec: Any, shard: int, shards: int) -> Any:
            loader = torch.utils.data.DataLoader(
                data.samples_of(JOB, JOB.samples),
                batch_sampler=loader_batches(JOB, shard),
                collate_fn=SHAPE.collate,
            )
            return loader if JOB.source == "loader" else list(loader)

    else:

        def build_dataset(self, spec: Any) -> Any:
            return (
                Stream() if JOB.source == "stream" else Samples(data.samples_of(JOB, JOB.samples))
            )

    if JOB.source == "sliced_batches":

        def slice_batch(self, batch: Any, begin: int, end: int) -> Any:
            return SHAPE.collate(data.uncollated(JOB, batch)[begin:end])

    if JOB.declares == "loss_count":

        def loss_count(self, batch: Any) -> Tensor:
            return program.count(JOB, batch)

    if JOB.shape != "pairs":

        def collate(self, samples: list[Any]) -> Any:
            return SHAPE.collate(samples)

    if JOB.shape not in data.PAIRS:

        def forward(self, module: nn.Module, batch: Any) -> Tensor:
            return program.forward(JOB, module, batch)

    if JOB.shape not in data.PAIRS or JOB.loss != "default":

        def loss(self, outputs: Tensor, batch: Any) -> Tensor:
            return program.loss(JOB, outputs, batch)

    if JOB.optimizer != "of_spec":

        def build_optimizer(self, spec: Any, model: nn.Module) -> Any:
            if SECOND.is_late:
                self.second = SECOND.build(model)
            return program.build_optimizer(JOB, model)

    if JOB.scheduler:

        def build_scheduler(self, spec: Any, optimizer: Any) -> Any:
            return program.build_scheduler(JOB, optimizer)

    if models.is_stack(JOB):

        def pipeline_layers(self, model: models.Stack) -> list[nn.Module]:
            return model.layers()

    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        return models.tensor_plan(JOB, model)

    if JOB.holdout:

        def build_holdout(self, spec: Any) -> Any:
            return program.held_out(JOB)

    if JOB.second or JOB.counts_targets:

        def evaluate(self, state: Any, dist: Any) -> dict[str, float]:
            second = program.measure_second(JOB, self.second)
            return super().evaluate(state, dist) | {"second": second, "targets": self.targets}

    if JOB.counts_targets:

        def count(self, batch: Any) -> None:
            self.targets += int((SHAPE.opened(batch)[-1] != data.IGNORED).sum())

    # The runtime leaves the scheduler to an adapter that has this call anywhere.
    if JOB.scheduler == "by_hand":

        def schedule(self, state: Any) -> None:
            state.scheduler.step()

    if JOB.warms_up:

        def warmed(self, loss: Tensor) -> Tensor:
            self.steps += 1
            return loss * min(1.0, self.steps / 3)

    if NEEDS_STEP:

        def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
            model = state.model
            program.before_forward(JOB, model, dist.step)
            if JOB.counts_targets:
                self.count(batch)
            if BEFORE:
                BEFORE(self.second, model)
            if not JOB.skips_updates:
                model.zero_grad()
            scores = self.forward(state.module, batch)
            loss = program.whole_loss(JOB, model, self.second, scores, batch)
            count = program.count(JOB, batch) if JOB.declares == "count" else None
            dist.backward(self.warmed(loss) if JOB.warms_up else loss, count=count)
            if program.updates(JOB, dist.step):
                self.update(state, dist)
            if JOB.scheduler == "by_hand":
                self.schedule(state)
            if "clamped" in JOB.traits:
                program.clamp(model)
            if AFTER:
                AFTER(self.second, model)
            return state, {}

        def update(self, state: Any, dist: Any) -> None:
            if JOB.clip == "dist":
                dist.clip(program.CLIP_NORM)
            if JOB.clip == "torch":
                nn.utils.clip_grad_norm_(state.model.parameters(), program.CLIP_NORM)
            for optimizer in program.listed(state.optimizer):
                optimizer.step()
            if JOB.skips_updates:
                state.model.zero_grad()
