"""Forward and backward passes of a Keras model, as its ``train_step`` and ``test_step`` make them.

The model's variables are scratch space: each pass is given all weights, and keeps nothing for the next one.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, NamedTuple

import keras
import numpy as np
import tensorflow as tf

from distroml.runtime.training.frameworks.arrays.engine import Arrays
from distroml.runtime.training.frameworks.arrays.traces import Traces
from distroml.runtime.training.frameworks.tensorflow import draws, keras_compat
from distroml.runtime.training.frameworks.tensorflow.batches import Batch, as_tensors
from distroml.runtime.training.frameworks.tensorflow.refusals import refusal
from distroml.runtime.training.frameworks.tensorflow.step import tracing
from distroml.runtime.training.frameworks.tensorflow.step.loss_terms import Divisor, Terms
from distroml.runtime.training.frameworks.tensorflow.step.metrics import Metrics
from distroml.runtime.training.frameworks.tensorflow.variables import Variables

MAX_GRAPHS = 64
"""The size of the graph cache, which has an entry per batch structure and set of dynamic dimensions."""


class Mode(Enum):
    TRAIN = auto()
    COUNT = auto()
    """A forward pass of training, to learn what the terms of the loss are divided by."""
    EVALUATE = auto()


class Result(NamedTuple):
    """The outputs of one forward (and backward) pass."""

    loss: Any
    gradients: list[Any]
    """The gradient of each trainable weight, or None where the loss does not depend on the weight."""
    written: Arrays
    """The new values of ``Traced.written``."""
    sums: Any
    """The state of the metrics."""
    counts: Any
    """The data-dependent divisor of each loss term; see ``Terms.counts``."""
    summands: Any
    """The losses added by layers and regularizers, followed by the remainder of the total loss."""


@dataclass(frozen=True)
class Traced:
    """The graph for one mode and one signature of batches."""

    graph: tracing.Graph
    divisors: list[Divisor]
    is_one_term: bool
    """Whether the loss has a single term, apart from weight regularizers."""
    written: list[keras.Variable]
    """The weights that a pass changes, such as the statistics of BatchNormalization."""


class Passes:
    """Traces, caches and runs the training and evaluation graphs of a built Keras model.

    Args:
        example: a batch that is the same in each process of the job.
    """

    def __init__(self, model: keras.Model, example: Batch, traces: Traces) -> None:
        if not model.trainable_weights:
            raise refusal("The model has no trainable weights.")
        self._model, self._shapes = model, tracing.usual_shapes(model, example)
        self._traces = traces
        self._layers = {
            f"layer {at}": layer for at, layer in enumerate(keras_compat.layers_in(model))
        }
        self.weights = Variables(model.weights)
        self.metrics = Metrics(model)
        generators = [*keras_compat.seed_generators_in(model), keras_compat.global_seed_generator()]
        self._seeds = [
            (generator.state, int(generator.state.numpy()[0])) for generator in generators
        ]
        norms = [
            layer
            for layer in keras_compat.layers_in(model)
            if isinstance(layer, keras.layers.Normalization)
        ]
        self._adapted = self.weights.read([weight for norm in norms for weight in norm.weights])
        """The weights of ``Normalization`` layers, which are baked into constants and so must not change."""
        self._traced: dict[tuple[Mode, str], Traced] = {}

    def traced(self, mode: Mode, batch: Batch) -> Traced:
        signature = tracing.signature_of(batch, self._shapes)
        key = mode, repr(signature)
        if key not in self._traced:
            if len(self._traced) >= MAX_GRAPHS:
                del self._traced[next(iter(self._traced))]
            with draws.left_alone():
                self._traced[key] = self._traces.run(
                    lambda: self._trace(mode, signature), self._layers
                )
        return self._traced[key]

    def run(
        self,
        traced: Traced,
        batch: Batch,
        weights: Arrays,
        seed: int,
        scales: Sequence[float] | None = None,
        sums: np.ndarray | None = None,
    ) -> Result:
        """Run a traced pass with the given weights, and return the results as NumPy arrays.

        Args:
            seed: the seed for random layers.
            scales: a factor for each loss term (default 1).
            sums: the initial metric state (default 0).
        """
        for name, adapted in self._adapted.items():
            if not np.array_equal(weights[name], adapted, equal_nan=True):
                raise refusal(
                    f"The checkpoint has other values of '{name}' than build_model gives it. Adapt the Normalization layer to the "
                    "same data as before."
                )
        self.weights.assign(weights)
        outputs = traced.graph(
            as_tensors(batch),
            tf.constant(seed, tf.int64),
            tf.constant([1.0] * len(traced.divisors) if scales is None else scales, tf.float64),
            tf.constant(np.zeros(self.metrics.size) if sums is None else sums),
        )
        loss, gradients, *others = tf.nest.map_structure(_as_array, outputs)
        return Result(loss, gradients, self.weights.read(traced.written), *others)

    def _trace(self, mode: Mode, signature: Any) -> Traced:
        model = self._model
        seen: dict[str, Any] = {}

        def one_pass(batch: Batch, seed: tf.Tensor, scales: tf.Tensor, sums: tf.Tensor) -> Any:
            # A layer's own seed stays, so layers that were given the same one still draw the same.
            for state, own in self._seeds:
                state.assign(tf.stack([own, seed]))
            before = self.metrics.put(sums)
            terms = Terms(scales)
            outputs, loss, gradients = self._compute(mode, batch, terms)
            added = [tf.reduce_sum(tf.cast(added_loss, tf.float64)) for added_loss in model.losses]
            seen.update(divisors=terms.divisors, added=len(added))
            summands = tf.stack([*added, tf.cast(loss, tf.float64) - sum(added)])
            counts = tf.stack(terms.counts) if terms.counts else tf.zeros([0], tf.float64)
            return (
                loss,
                gradients,
                self.metrics.update(batch, outputs, loss, before),
                counts,
                summands,
            )

        graph = tf.function(one_pass, autograph=False).get_concrete_function(
            signature,
            tf.TensorSpec([], tf.int64),
            tf.TensorSpec([None], tf.float64),
            self.metrics.spec,
        )
        scratch = [*self.metrics.variables, *(state for state, _ in self._seeds)]
        written = tracing.written_by(graph, [*self.weights.all, *scratch], "The model")
        is_one_term = (
            len(seen["divisors"]) == 1
            and seen["added"]
            == sum(weight.regularizer is not None for weight in model.trainable_weights)
            and not keras_compat.output_losses(model)
            and type(model).compute_loss is keras.Model.compute_loss
        )
        return Traced(graph, seen["divisors"], is_one_term, self.weights.among(written))

    def _compute(self, mode: Mode, batch: Batch, terms: Terms) -> tuple[Any, tf.Tensor, list[Any]]:
        model, (inputs, targets, weights) = self._model, batch
        training = mode is not Mode.EVALUATE
        with tf.GradientTape() as tape, keras_compat.reducing_losses_with(terms.reduce):
            outputs = keras_compat.call_for_training(model, inputs, training=training)
            loss = keras_compat.compute_loss(
                model, inputs, targets, outputs, weights, training=training
            )
            scaled = model.optimizer.scale_loss(loss)
        if loss.shape.rank != 0:
            raise refusal(
                f"The loss has the shape {loss.shape}, not one number. A loss with reduction=None is not supported: use 'sum' or "
                "'sum_over_batch_size'."
            )
        if mode is not Mode.TRAIN:
            return outputs, loss, []
        gradients = tape.gradient(scaled, model.trainable_weights)
        # Embedding gradients are sparse, but the exchange needs dense tensors.
        return (
            outputs,
            loss,
            [
                gradient if gradient is None else tf.convert_to_tensor(gradient)
                for gradient in gradients
            ],
        )


def _as_array(tensor: tf.Tensor | None) -> np.ndarray | None:
    return None if tensor is None else np.asarray(tensor)
