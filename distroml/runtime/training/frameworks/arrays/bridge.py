"""Connects JAX and Keras adapters to the training loop."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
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
from distroml.runtime.training.batches.indexed import as_dataset, is_indexed
from distroml.runtime.training.batches.registered import Registered
from distroml.runtime.training.batches.streamed import is_stream
from distroml.runtime.training.frameworks.arrays.adapter import ArrayAdapter
from distroml.runtime.training.frameworks.arrays.data import Columns, as_numpy, has_columns, shaped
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
from distroml.runtime.training.frameworks.arrays.watched import (
    StreamWatch,
    Watch,
    WatchedIterator,
    WatchedSamples,
    WatchedStream,
    set_epoch,
)
from distroml.runtime.training.state.initialization.initial_weights import first_weights_of
from distroml.runtime.training.state.train_state import StateBlob, TrainState
from distroml.runtime.training.state.values.seeding import seed_all, seed_build
from distroml.runtime.training.step.dist import Dist
from distroml.spec import JobSpec


class Bridge(FrameworkAdapter):
    """A ``FrameworkAdapter`` that delegates to the user's ``ArrayAdapter`` and its framework's ``Engine``."""

    def __init__(self, user: ArrayAdapter, engine: Engine) -> None:
        self.spec, self.evaluation_batch = user.spec, user.evaluation_batch
        self.user, self.engine = user, engine
        self._watches: dict[str, Watch] = {}

    def init_distributed(self, plan: WorkerPlan) -> None:
        self._plan = plan

    # --- data --------------------------------------------------------------------------------------------------

    def build_dataset(self, spec: JobSpec) -> Any:
        self._data = data = self._training_data(spec)
        if not is_stream(data):
            return self._watched(data, "dataset")
        is_iterator = isinstance(data, Iterator)
        watch = self._watches.get("dataset")
        if not isinstance(watch, StreamWatch):
            read = partial(self._first_of, data, self._part_size)
            watch = StreamWatch(self.engine.kept, spec.seed, None if is_iterator else data, read)
            self._watches["dataset"] = watch
        return (WatchedIterator if is_iterator else WatchedStream)(data, watch)

    def _training_data(self, spec: JobSpec) -> Any:
        with self.engine.building_data():
            data = self.user.build_dataset(spec)
        if data is None and not self._plan.datasets:
            raise InvalidSpec(
                f"entrypoint '{spec.entrypoint}' must define build_dataset, and return the samples. {without_dataset(spec)}",
                field="entrypoint",
            )
        return self._samples(pinned_dataset(self._plan) if data is None else data, "dataset")

    def build_holdout(self, spec: JobSpec) -> Any:
        with self.engine.building_data():
            data = self.user.build_holdout(spec)
        # The worker gives a registered held-out dataset the class numbering and batch format of the training data.
        both_registered = isinstance(data, RegisteredDataset) and isinstance(self._data, Registered)
        if data is None or both_registered:
            return data
        return self._watched(self._samples(data, "holdout"), "holdout")

    def collate(self, samples: list[Any]) -> Any:
        return self.user.collate(samples)

    def first_batch(self, samples: int) -> Any:
        """Return a batch of the first ``samples`` training samples (or fewer), identical in every process."""
        seed_build(self.spec.seed, "data")
        return as_numpy(self._first_of(self._data, samples))

    @property
    def _part_size(self) -> int:
        hyperparameters = self.spec.hyperparameters
        return -(
            -hyperparameters.batch_size
            // (self.spec.resources.workers * hyperparameters.accumulate)
        )

    def _watched(self, data: Any, name: str) -> Any:
        if (
            isinstance(data, Columns)
            or not is_indexed(data)
            or (name == "holdout" and not len(data))
        ):
            return data  # reading it runs no user code
        read = partial(self._first_of, data, self._part_size)
        self._watches[name] = watch = Watch(self.engine.kept, self.spec.seed, data, read)
        return data if isinstance(data, Registered) else WatchedSamples(data, self.collate, watch)

    def _watching(self) -> ExitStack:
        stack = ExitStack()
        for watch in self._watches.values():
            stack.enter_context(watch.computing())
        return stack

    def _first_of(self, data: Any, samples: int) -> Any:
        if is_stream(data):
            stream = self._another_iterator() if isinstance(data, Iterator) else data
            set_epoch(stream, 0)
            first = list(islice(stream, samples))
            batch = join(first, self.collate) if first else None
        else:
            dataset = as_dataset(data, self.collate)
            batch = dataset.batch(np.arange(min(samples, len(dataset)))) if len(dataset) else None
        if batch is None:
            raise InvalidDataset("The training dataset is empty.")
        return batch

    def _another_iterator(self) -> Iterable[Any]:
        stream: Iterable[Any] = self._training_data(self.spec)
        if stream is self._data:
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
        seed = _seed()
        if isinstance(self._data, Registered) and len(self._data):
            self._watches["dataset"].check_unseeded(partial(self._data.dataset.__getitems__, [0]))
        for watch in self._watches.values():
            watch.begin()
        first = self.first_batch(self._part_size)
        seed_build(self.spec.seed, "weights")
        weights = self.engine.build_model(seed, lambda: first)
        return ArrayModel(weights, self.engine.training_sums())

    def build_optimizer(self, spec: JobSpec, model: nn.Module) -> ArrayOptimizer:
        first_weights_of(self).ensure_loaded()  # optimizer state may start as a copy of the weights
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
        with self._watching():
            return state, self._train(state, batch, dist)

    def _train(self, state: TrainState, batch: Any, dist: Dist) -> dict[str, Any]:
        model: ArrayModel = state.model
        state.optimizer.zero_grad()
        part = Part(dist.samples / dist.batch_samples, partial(_add_up, dist))
        gradients = self.engine.differentiate(model.weights(), as_numpy(batch), _seed(), part)
        overwrite([(model.statistics, gradients.statistics)])
        model.sums.add(gradients.sums, dist.samples)
        count = dist.samples if gradients.count is None else gradients.count
        dist.describe_part(batch, count)
        dist.backward(model.loss_with(gradients), **gradients.means)
        state.optimizer.step()
        sums = model.sums.take(dist.batch_samples)
        return dict(self.engine.summarize_training(sums)) if sums else {}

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

        with self._watching():
            sums = sum_over_chunks(measure, -(-len(holdout) // size), dist)
        return dict(self.engine.summarize(sums))

    def compile_step(self, state: TrainState, samples: int) -> None:
        """Make the framework compile the training step for a batch size by running it and discarding the result."""
        weights = state.model.weights()
        gradients = self.engine.differentiate(weights, self.first_batch(samples), 0, Part())
        self.engine.update(weights.trained, gradients.of_trained, as_arrays(state.optimizer.slots))

    def compile_evaluation(self, state: TrainState, samples: int) -> None:
        assert self.holdout is not None
        batch = as_numpy(self.holdout.batch(np.arange(samples)))
        self.engine.measure(state.model.weights(), batch, samples, 0)


def _add_up(dist: Dist, values: Sequence[float]) -> list[float]:
    rows = dist.all_gather(list(values))
    return list(map(sum, zip(*(rows[rank] for rank in dist.shards.ranks_in_order), strict=True)))


def _seed() -> int:
    """Draw a seed from PyTorch's generator, which the runtime has seeded by the position in the run."""
    return int(torch.randint(2**62, ()))
