"""The state of a model's metrics as one vector of sums, so that parts of a batch and chunks of an evaluation can be added up."""

from __future__ import annotations

import math
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from distroml.runtime.training.frameworks.tensorflow import keras_compat
from distroml.runtime.training.frameworks.tensorflow.refusals import refusal


class Metrics:
    """All metrics of a built model: compiled ones, those of layers, and the loss."""

    def __init__(self, model: keras.Model) -> None:
        self._model = model
        by_id = {
            id(variable): variable for metric in model.metrics for variable in metric.variables
        }
        self.variables: list[keras.Variable] = list(by_id.values())
        self._sizes = [math.prod(variable.shape) for variable in self.variables]
        self.size = sum(self._sizes)
        self.spec = tf.TensorSpec([self.size], tf.float64)
        self._results = tf.function(self._trace_results, autograph=False).get_concrete_function(
            self.spec
        )

    def results(self, sums: np.ndarray) -> dict[str, float]:
        """Compute metric values by Keras name. Per-class metrics become ``name_0``, ``name_1`` and so on."""
        results = {}
        for path, tensor in keras.tree.flatten_with_path(self._results(tf.constant(sums))):
            name, values = "_".join(map(str, path)), tensor.numpy().ravel().tolist()
            if len(values) == 1:
                results[name] = float(values[0])
            else:
                results |= {f"{name}_{place}": float(value) for place, value in enumerate(values)}
        return results

    def check_sums(self, once: np.ndarray, twice: np.ndarray) -> None:
        """Raise ``InvalidSpec`` unless a second update with the same batch doubled every metric variable."""
        self._model.reset_metrics()
        is_double = np.isclose(twice, 2 * once, rtol=1e-2, atol=0, equal_nan=True)
        verdicts = np.split(is_double, np.cumsum(self._sizes)[:-1])
        for variable, verdict in zip(self.variables, verdicts, strict=True):
            if variable.aggregation != "sum" or np.any(variable.numpy()) or not verdict.all():
                raise refusal(
                    f"The variable '{variable.path}' of a metric is not a sum that starts at 0, so the workers' values cannot be "
                    "added up. Keep sums in update_state, and derive the rest in result."
                )

    # --- while a step is traced ------------------------------------------------------------------------------------

    def put(self, sums: tf.Tensor) -> list[tuple[tf.Tensor, tf.Tensor]]:
        """Load ``sums`` into the metric variables, and return each output loss's total and count for ``update``."""
        for variable, part in zip(self.variables, tf.split(sums, self._sizes), strict=True):
            # The gradient exchange may turn an integer count of 3 into 2.9999999.
            values = tf.round(part) if tf.as_dtype(variable.dtype).is_integer else part
            variable.assign(tf.cast(tf.reshape(values, variable.shape), variable.dtype))
        trackers = keras_compat.output_losses(self._model)
        return [
            (tf.identity(tracker.total.value), tf.identity(tracker.count.value))
            for tracker in trackers
        ]

    def update(
        self,
        batch: tuple[Any, Any, Any],
        outputs: Any,
        loss: tf.Tensor,
        before: list[tuple[tf.Tensor, tf.Tensor]],
    ) -> tf.Tensor:
        """Update the metrics with a batch and its loss, and return the new sums. ``before`` is the result of ``put``."""
        model, (inputs, targets, weights) = self._model, batch
        first = next(tensor for tensor in keras.tree.flatten(inputs) if tensor is not None)
        samples = tf.shape(first)[0]
        keras_compat.loss_tracker(model).update_state(loss, sample_weight=samples)
        for tracker, (total, count) in zip(keras_compat.output_losses(model), before, strict=True):
            # Keras has counted the batch as one sample, unless its size is fixed in the graph.
            size = tf.cast(samples, tracker.dtype)
            tracker.total.assign(total + size * (tracker.total - total) / (tracker.count - count))
            tracker.count.assign(count + size)
        returned = model.compute_metrics(inputs, targets, outputs, sample_weight=weights)
        if others := sorted(set(returned or ()) - set(model.get_metrics_result())):
            raise refusal(
                f"compute_metrics returns '{others[0]}', which is none of the model's metrics, so it cannot be added up over the "
                "workers. Keep it in a keras.metrics.Mean that is an attribute of the model."
            )
        flat = [
            tf.reshape(tf.cast(variable.value, tf.float64), [-1]) for variable in self.variables
        ]
        return tf.concat(flat, 0)

    def _trace_results(self, sums: tf.Tensor) -> dict[str, Any]:
        self.put(sums)
        return self._model.get_metrics_result()
