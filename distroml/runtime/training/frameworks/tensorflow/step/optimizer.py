"""The step of a compiled model's optimizer, with its clipping, weight decay, averages, schedule and constraints."""

from __future__ import annotations

from collections.abc import Sequence

import keras
import numpy as np
import tensorflow as tf

from distroml.runtime.training.frameworks.arrays.engine import Arrays, Update
from distroml.runtime.training.frameworks.tensorflow.step import tracing
from distroml.runtime.training.frameworks.tensorflow.variables import Variables


class OptimizerStep:
    """A Keras optimizer step as a pure function of weights, gradients and optimizer state.

    Keras has no stateless step on TensorFlow, so this assigns the variables, steps, and reads them back.

    Args:
        names: the names of the trainable weights.
        connected: whether the loss depends on each weight. Keras skips the others, even for weight decay.
    """

    def __init__(self, model: keras.Model, names: Sequence[str], connected: Sequence[bool]) -> None:
        self._optimizer, self._connected = model.optimizer, connected
        self._trained = Variables(model.trainable_weights, names)
        if not self._optimizer.built:
            self._optimizer.build(self._trained.all)
        self.slots = Variables(self._optimizer.variables)
        traced = tf.function(self._trace, autograph=False)
        self._apply = traced.get_concrete_function(self._trained.specs)
        tracing.written_by(self._apply, [*self._trained.all, *self.slots.all], "The optimizer")

    def __call__(self, trained: Arrays, gradients: Arrays, slots: Arrays) -> Update:
        self._trained.assign(trained)
        self.slots.assign(slots)
        ordered = [
            gradients[name] if name in gradients else np.zeros_like(trained[name])
            for name in self._trained.names
        ]
        rate = self._apply([tf.constant(gradient) for gradient in ordered])
        return Update(self._trained.read(), self.slots.read(), float(rate))

    def _trace(self, gradients: Sequence[tf.Tensor]) -> tf.Tensor:
        """Apply the gradients, and return the learning rate (of the first optimizer, if there are several)."""
        optimizer = self._optimizer
        is_several = isinstance(optimizer, keras.optimizers.MultiOptimizer)
        rate = tf.cast(
            (optimizer.optimizers[0] if is_several else optimizer).learning_rate, tf.float64
        )
        used = [
            gradient if is_used else None
            for gradient, is_used in zip(gradients, self._connected, strict=True)
        ]
        optimizer.apply_gradients(zip(used, self._trained.all, strict=True))
        return rate
