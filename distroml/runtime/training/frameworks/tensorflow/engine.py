"""``KerasEngine``: trains the model of a ``KerasAdapter`` as ``model.fit`` would."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, ClassVar

import keras

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.frameworks.arrays.engine import (
    Arrays,
    Engine,
    Gradients,
    Part,
    Update,
    Weights,
)
from distroml.runtime.training.frameworks.arrays.traces import Traces
from distroml.runtime.training.frameworks.tensorflow import (
    architecture,
    batches,
    draws,
    keras_compat,
    refusals,
)
from distroml.runtime.training.frameworks.tensorflow.adapter import KerasAdapter
from distroml.runtime.training.frameworks.tensorflow.step import rehearsal
from distroml.runtime.training.frameworks.tensorflow.step.loss_terms import scales_of
from distroml.runtime.training.frameworks.tensorflow.step.optimizer import OptimizerStep
from distroml.runtime.training.frameworks.tensorflow.step.passes import Mode, Passes
from distroml.runtime.training.frameworks.tensorflow.step.rehearsal import Weighting

METRICS = "metrics"
"""The key of the vector that holds all metric sums."""
_INSTEAD = "Draw with keras.random and a SeedGenerator of the layer, count in a weight, and make constants in build."


class KerasEngine(Engine):
    needs_pairs: ClassVar[bool] = True
    adapter: KerasAdapter

    def __init__(self, adapter: KerasAdapter) -> None:
        super().__init__(adapter)
        refusals.check_adapter(adapter)
        draws.key_by_place()

    @contextmanager
    def building_data(self) -> Iterator[None]:
        draws.seed_globals(self.adapter.spec.seed)
        with draws.left_alone():
            yield

    def samples_of(self, data: Any) -> Any:
        refusals.check_data(data)
        return data

    # --- building --------------------------------------------------------------------------------------------------

    def build_model(self, seed: int, example: Callable[[], Any]) -> Weights:
        return self._build_model(seed, batches.as_batch(example()))

    @draws.left_alone()
    def _build_model(self, seed: int, first: batches.Batch) -> Weights:
        spec = self.adapter.spec
        keras.utils.set_random_seed(seed % 2**31)
        draws.seed_globals(seed)
        keras_compat.restart_names()
        self._model = model = self.adapter.build_model(spec)
        refusals.check_compiled(model)
        first = self._weighted(first)
        refusals.check_layers(model, is_split=rehearsal.is_split(spec))
        model.test_step(batches.as_tensors(first))  # builds layers, losses and metrics
        refusals.check_layers(model, is_split=rehearsal.is_split(spec))  # also those made just now
        self._passes = Passes(model, first, Traces(self.kept, spec.seed, _INSTEAD))
        self._connected = rehearsal.rehearse(model, self._passes, first, spec)
        weights = self._passes.weights
        self._trained = weights.names_for(model.trainable_weights)
        self._statistics = weights.names_for(self._passes.traced(Mode.TRAIN, first).written)
        frozen = weights.read()
        trained = {name: frozen.pop(name) for name in self._trained}
        statistics = {name: frozen.pop(name) for name in self._statistics}
        return Weights(trained, frozen, statistics)

    @draws.left_alone()
    def build_optimizer(self, weights: Weights) -> Arrays:
        self._passes.weights.assign(_joined(weights))  # slots may begin as copies of them
        self._optimizer = OptimizerStep(self._model, self._trained, self._connected)
        try:  # now, so that the user learns of a problem before the training
            self._description = architecture.describe(self._model)
        except architecture.NotSavable as problem:
            say(f"Checkpoints of this job cannot be exported as a .keras file: {problem}")
            self._description = ""
        return self._optimizer.slots.read()

    def describe(self) -> str:
        return self._description

    # --- training --------------------------------------------------------------------------------------------------

    def differentiate(self, weights: Weights, batch: Any, seed: int, part: Part) -> Gradients:
        passes, values = self._passes, _joined(weights)
        batch = self._weighted(batches.as_batch(batch))
        traced = passes.traced(Mode.TRAIN, batch)
        weighting, shares = rehearsal.weighting_of(traced, self.adapter.spec), None
        if weighting is Weighting.BY_EXCHANGE:
            counts = passes.run(passes.traced(Mode.COUNT, batch), batch, values, seed).counts
            totals = part.add_up(counts.tolist() if part.share else [0.0] * len(counts))
            shares = [
                own / total if total else 0.0 for own, total in zip(counts, totals, strict=True)
            ]
        result = passes.run(
            traced, batch, values, seed, scales_of(traced.divisors, part.share, shares)
        )
        if [gradient is not None for gradient in result.gradients] != self._connected:
            raise refusals.refusal(
                "The loss depends on other weights for this batch than for the first samples. Give all batches the same inputs "
                "and targets."
            )
        gradients = zip(self._trained, result.gradients, strict=True)
        return Gradients(
            loss=float(result.loss),
            of_trained={name: gradient for name, gradient in gradients if gradient is not None},
            statistics=result.written,
            count=float(result.counts[0]) if weighting is Weighting.BY_COUNT else None,
            sums={METRICS: result.sums},
        )

    def update(self, trained: Arrays, gradients: Arrays, slots: Arrays) -> Update:
        return self._optimizer(trained, gradients, slots)

    def training_sums(self) -> Mapping[str, tuple[int, ...]]:
        has_metrics = len(self._model.metrics) > 1  # the first is the loss
        return {METRICS: (self._passes.metrics.size,)} if has_metrics else {}

    def summarize_training(self, sums: Arrays) -> Mapping[str, float]:
        results = self._passes.metrics.results(sums[METRICS])
        del results["loss"]  # the runtime's own is weighted by what the loss has counted
        return results

    def _weighted(self, batch: batches.Batch) -> batches.Batch:
        class_weight = self.adapter.class_weight
        return batch if class_weight is None else batches.with_class_weights(batch, class_weight)

    # --- evaluation ------------------------------------------------------------------------------------------------

    def measure(self, weights: Weights, batch: Any, samples: int, seed: int) -> Arrays:
        batch = batches.as_batch(batch)
        traced = self._passes.traced(Mode.EVALUATE, batch)
        return {METRICS: self._passes.run(traced, batch, _joined(weights), seed).sums}

    def summarize(self, sums: Arrays) -> Mapping[str, float]:
        results = self._passes.metrics.results(sums[METRICS])
        return {f"eval_{name}": value for name, value in results.items()}


def _joined(weights: Weights) -> Arrays:
    return {**weights.trained, **weights.frozen, **weights.statistics}
