"""Checks that reject unsupported ``model.fit`` features before the model is traced."""

from __future__ import annotations

from collections.abc import Iterator

import keras
import tensorflow as tf

from distroml.errors import InvalidSpec
from distroml.runtime.training.frameworks.tensorflow import keras_compat
from distroml.runtime.training.frameworks.tensorflow.adapter import KerasAdapter
from distroml.runtime.training.state import guesses

OWN_LOOP = ("fit", "train_step", "test_step", "make_train_function", "make_test_function")
"""The ``keras.Model`` methods that must not be overridden, because training bypasses them."""


def refusal(text: str) -> InvalidSpec:
    return InvalidSpec(text, field="entrypoint")


def check_adapter(adapter: KerasAdapter) -> None:
    """Raise InvalidSpec if the adapter lacks a model, and warn if it seems to have callbacks."""
    name = type(adapter).__qualname__
    if type(adapter).build_model is KerasAdapter.build_model:
        raise refusal(
            f"{name} must define build_model(self, spec), and return a compiled keras.Model."
        )
    if hasattr(adapter, "callbacks") or hasattr(adapter, "build_callbacks"):
        guesses.unsure(
            "callbacks",
            f"{name} has callbacks, which DistroML does not call.",
            "Training runs without them.",
            "The job's checkpointing, early_stopping and tracking do their work, and a LearningRateSchedule changes the rate.",
        )


def check_data(data: object) -> None:
    """Raise ``InvalidSpec`` for dataset types that order and batch their own samples."""
    if isinstance(data, tf.data.Dataset):
        raise refusal(
            "A tf.data.Dataset is not supported: a worker that replaces another could not continue its order. Return arrays or a "
            "sequence of single samples, such as list(dataset.as_numpy_iterator()), or register a dataset."
        )
    if isinstance(data, keras.utils.PyDataset):
        raise refusal(
            "A keras.utils.PyDataset is not supported, since it makes batches itself. Return an object whose __getitem__ gives "
            "one sample."
        )


def check_compiled(model: object) -> None:
    """Raise ``InvalidSpec`` unless ``model`` is a compiled model that uses Keras's standard training loop."""
    if not isinstance(model, keras.Model):
        raise refusal(
            f"build_model must return a compiled keras.Model, not {type(model).__name__}."
        )
    if problem := next(_problems_of_loop(model), None):
        raise refusal(problem)


def check_layers(model: keras.Model, *, is_split: bool) -> None:
    """Raise ``InvalidSpec`` if the model has an unsupported layer or weight.

    Args:
        is_split: whether a batch is computed in several parts.
    """
    if problem := next(_problems_of_layers(model, is_split=is_split), None):
        raise refusal(problem)


def _problems_of_loop(model: keras.Model) -> Iterator[str]:
    for name in OWN_LOOP:
        if getattr(getattr(model, name), "__func__", None) is not getattr(keras.Model, name):
            yield (
                f"{type(model).__name__} overrides {name}, which DistroML does not call. Put what it computes into call, "
                "add_loss, compute_loss or compute_metrics."
            )
    if not model.compiled or getattr(model, "optimizer", None) is None:
        yield "The model has no optimizer: call model.compile(optimizer, loss) in build_model."
    if isinstance(model.optimizer, keras.optimizers.LossScaleOptimizer):
        yield (
            "Loss scaling (LossScaleOptimizer, which the policy mixed_float16 adds) is not supported. Use the policy "
            "mixed_bfloat16, which needs none."
        )
    if model.run_eagerly:
        yield "run_eagerly=True is not supported: only a traced step shows which state it changes. Leave it out of compile."
    if model.distribute_strategy.num_replicas_in_sync > 1:
        yield "The model was built under a tf.distribute strategy. Build it without: resources.workers distributes it."


def _problems_of_layers(model: keras.Model, *, is_split: bool) -> Iterator[str]:
    for layer in keras_compat.layers_in(model):
        if getattr(layer, "stateful", False):
            yield (
                f"The layer '{layer.name}' is a stateful RNN, which needs each batch to continue the one before; batches are "
                "shuffled. Use stateful=False."
            )
        if is_split and getattr(layer, "synchronized", False) and layer.trainable:
            yield (
                f"The layer '{layer.name}' has synchronized=True, but each worker normalizes its own samples. Leave that out, or "
                "use GroupNormalization or LayerNormalization."
            )
    for weight in model.trainable_weights:
        if weight.overwrite_with_gradient:
            yield f"The weight '{weight.path}' is overwritten with its gradient, as in float8 training, which is not supported."
