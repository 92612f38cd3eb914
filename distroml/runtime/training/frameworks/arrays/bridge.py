"""``Bridge``: the user's ``ArrayAdapter`` and its framework's ``Engine``, as the adapter that the step loop knows."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cached_property, partial
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import nn

from distroml.errors import InvalidDataset, InvalidSpec
from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.datasets.reading.dataset import Dataset as RegisteredDataset
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.adapter.builtin.adapter import without_dataset
from distroml.runtime.training.adapter.job_data import pinned_dataset
from distroml.runtime.training.batches.collated import join
from distroml.runtime.training.batches.indexed import as_dataset
from distroml.runtime.training.batches.registered import Registered
from distroml.runtime.training.batches.streamed import is_stream
from distroml.runtime.training.frameworks.arrays.adapter import ArrayAdapter
from distroml.runtime.training.frameworks.arrays.data import (
    Columns,
    are_same,
    as_numpy,
    has_columns,
    shaped,
)
from distroml.runtime.training.frameworks.arrays.engine import (
    DESCRIPTION_VALUE,
    Arrays,
    Engine,
    Part,
)
from distroml.runtime.training.frameworks.arrays.evaluation import sum_over_chunks
from distroml.runtime.training.frameworks.arrays.memory import as_arrays, overwrite
from distroml.runtime.training.frameworks.arrays.model import ArrayModel
from distroml.runtime.training.frameworks.arrays.optimizer import ArrayOptimizer
from distroml.runtime.training.state.initialization.initial_weights import first_weights_of
from distroml.runtime.training.state.seeding import seed_all, seed_build
from distroml.runtime.training.state.train_state import StateBlob, TrainState
from distroml.runtime.training.step.dist import Dist
from distroml.spec import JobSpec


class Bridge(FrameworkAdapter):
    def __init__(self, user: ArrayAdapter, engine: Engine) -> None:
        self.spec, self.evaluation_batch = user.spec, user.evaluation_batch
        self.user, self.engine = user, engine

    def init_distributed(self, plan: WorkerPlan) -> None:
        self._plan = plan

    # --- data --------------------------------------------------------------------------------------------------

    def build_dataset(self, spec: JobSpec) -> Any:
        with self.engine.building_data():
            data = self.user.build_dataset(spec)
        if data is None and not self._plan.datasets:
            raise InvalidSpec(
                f"entrypoint '{spec.entrypoint}' must define build_dataset, and return the samples. {without_dataset(spec)}",
                field="entrypoint",
            )
        self._data = self._samples(pinned_dataset(self._plan) if data is None else data, "dataset")
        return self._data

    def build_holdout(self, spec: JobSpec) -> Any:
        with self.engine.building_data():
            data = self.user.build_holdout(spec)
        # The worker numbers the classes of a registered one as those of training, and shapes it alike.
        is_alike = isinstance(data, RegisteredDataset) and isinstance(self._data, Registered)
        return data if data is None or is_alike else self._samples(data, "holdout")

    def collate(self, samples: list[Any]) -> Any:
        return self.user.collate(samples)

    def first_batch(self, samples: int) -> Any:
        """At most so many of the first training samples, the same in each process."""
        seed_build(self.spec.seed, "data")
        if is_stream(self._data):
            first = list(islice(self._another_stream(), samples))
            batch = join(first, self.collate) if first else None
        else:
            dataset = as_dataset(self._data, self.collate)
            batch = dataset.batch(np.arange(min(samples, len(dataset)))) if len(dataset) else None
        if batch is None:
            raise InvalidDataset("The training dataset is empty.")
        return as_numpy(batch)

    def _another_stream(self) -> Iterable[Any]:
        before, stream = self._data, self.build_dataset(self.spec)
        if stream is before and isinstance(stream, Iterator):
            raise InvalidDataset(
                "build_dataset returns the same iterator each time, so a look at its first samples would take them from "
                "training. Make a new one in each call."
            )
        return stream

    def _samples(self, data: Any, name: str) -> Any:
        collates = type(self.user).collate is not ArrayAdapter.collate
        if isinstance(data, RegisteredDataset):
            collate = self.user.collate if collates else None
            return shaped(data, self.spec, collate, needs_pairs=self.engine.needs_pairs)
        data = self.engine.samples_of(data)
        if has_columns(data) and collates:
            raise InvalidSpec(
                f"collate joins single samples, and would have no effect on the arrays of build_{name}. Return a sequence "
                "of samples there, or leave collate out.",
                field="entrypoint",
            )
        return Columns(data, name) if has_columns(data) else data

    # --- the state ---------------------------------------------------------------------------------------------

    def build_model(self, spec: JobSpec) -> nn.Module:
        knobs = spec.hyperparameters
        samples = -(-knobs.batch_size // (spec.resources.workers * knobs.accumulate))
        seed, first = _seed(), self.first_batch(samples)
        if not are_same(first, self.first_batch(samples)):
            raise InvalidDataset(
                "The first samples differ each time they are read, so a recovery would change the result. Draw with numpy.random, "
                "also to make a key or a seed, and keep no key or counter from one sample or epoch to the next."
            )
        seed_build(self.spec.seed, "weights")
        weights = self.engine.build_model(seed, lambda: first)
        return ArrayModel(weights, self.engine.training_sums())

    def build_optimizer(self, spec: JobSpec, model: nn.Module) -> ArrayOptimizer:
        first_weights_of(self).ensure_loaded()  # its state may begin with a copy of them
        return ArrayOptimizer(model, self.engine)

    def serialize_state(self, state: TrainState) -> StateBlob:
        return super().serialize_state(
            replace(state, values={DESCRIPTION_VALUE: self._description})
        )

    def restore_state(self, state: TrainState, blob: StateBlob) -> TrainState:
        state = super().restore_state(state, blob)
        state.values = {}  # the description may be another job's
        return state

    @cached_property
    def _description(self) -> str:
        return self.engine.describe()

    # --- computing ---------------------------------------------------------------------------------------------

    def train_step(
        self, state: TrainState, batch: Any, dist: Dist
    ) -> tuple[TrainState, dict[str, Any]]:
        model: ArrayModel = state.model
        state.optimizer.zero_grad()
        part = Part(dist.samples / dist.batch_samples, partial(_add_up, dist))
        found = self.engine.differentiate(model.weights(), as_numpy(batch), _seed(), part)
        overwrite([(model.statistics, found.statistics)])
        model.sums.add(found.sums, dist.samples)
        count = dist.samples if found.count is None else found.count
        dist.backward(model.loss_with(found), count=count, **found.means)
        state.optimizer.step()
        sums = model.sums.take(dist.batch_samples)
        return state, dict(self.engine.summarize_training(sums)) if sums else {}

    def evaluate(self, state: TrainState, dist: Dist) -> dict[str, float]:
        holdout, size = self.holdout, self.evaluation_batch
        if holdout is None or len(holdout) == 0:
            return {}
        weights = state.model.weights()

        def measure(chunk: int) -> Arrays:
            seed_all(self.spec.seed, "evaluate", state.step, chunk)
            indices = np.arange(chunk * size, min(len(holdout), (chunk + 1) * size))
            return self.engine.measure(
                weights, as_numpy(holdout.batch(indices)), len(indices), _seed()
            )

        return dict(self.engine.summarize(sum_over_chunks(measure, -(-len(holdout) // size), dist)))

    def compile_step(self, state: TrainState, samples: int) -> None:
        """Compute a step and drop its results, so that the framework has compiled it for so many samples."""
        weights = state.model.weights()
        found = self.engine.differentiate(weights, self.first_batch(samples), 0, Part())
        self.engine.update(weights.trained, found.of_trained, as_arrays(state.optimizer.slots))

    def compile_evaluation(self, state: TrainState, samples: int) -> None:
        assert self.holdout is not None
        batch = as_numpy(self.holdout.batch(np.arange(samples)))
        self.engine.measure(state.model.weights(), batch, samples, 0)


def _add_up(dist: Dist, values: Sequence[float]) -> list[float]:
    rows = dist.all_gather(list(values))
    return list(map(sum, zip(*(rows[rank] for rank in dist.shards.ranks_in_order), strict=True)))


def _seed() -> int:
    """From torch's generator, which the runtime has seeded by the place in the run."""
    return int(torch.randint(2**62, ()))
