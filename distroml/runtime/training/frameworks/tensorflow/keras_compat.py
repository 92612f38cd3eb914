"""Wrappers for the private Keras and TensorFlow APIs that have no public equivalent."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import keras
import tensorflow as tf
from keras.src.backend.common import global_state
from keras.src.losses import loss as loss_base
from keras.src.losses import losses as builtin_losses
from keras.src.random import seed_generator
from keras.src.saving import serialization_lib
from tensorflow.python.framework import auto_control_deps_utils, random_seed

_NAME_COUNTS = "object_name_uids"

apply_mask = loss_base.apply_mask
global_seed_generator = seed_generator.global_seed_generator
sharing_objects = serialization_lib.ObjectSharingScope


def layers_in(model: keras.Model) -> list[keras.Layer]:
    """Return the model and all of its nested layers."""
    return list(model._flatten_layers())


def seed_generators_in(model: keras.Model) -> list[keras.random.SeedGenerator]:
    by_id = {
        id(generator): generator
        for layer in layers_in(model)
        for generator in layer._seed_generators
    }
    return list(by_id.values())


def call_for_training(model: keras.Model, inputs: Any, *, training: bool) -> Any:
    return model(inputs, training=training) if model._call_has_training_arg else model(inputs)


def compute_loss(model: keras.Model, *arguments: Any, training: bool) -> tf.Tensor:
    """Call ``model.compute_loss``, passing ``training`` only if it accepts that argument."""
    return model._compute_loss(*arguments, training=training)


def output_losses(model: keras.Model) -> list[keras.metrics.Mean]:
    """Return the metrics that track each output's loss. The list is empty for a single output."""
    return [] if model._compile_loss is None else list(model._compile_loss.metrics)


def loss_tracker(model: keras.Model) -> keras.metrics.Mean:
    return model._loss_tracker


@contextmanager
def reducing_losses_with(wrap: Callable[..., tf.Tensor]) -> Iterator[None]:
    """Have each ``keras.Loss`` call ``wrap(reduce, values, sample_weight=, mask=, reduction=, dtype=)`` in place of ``reduce``."""
    reduce = loss_base.reduce_weighted_values
    for module in (loss_base, builtin_losses):
        module.reduce_weighted_values = lambda *given, **named: wrap(reduce, *given, **named)
    try:
        yield
    finally:
        for module in (loss_base, builtin_losses):
            module.reduce_weighted_values = reduce


def wrap_draws(of_keras: Callable[..., Any], of_tensorflow: Callable[..., Any]) -> None:
    """Route Keras's and TensorFlow's seed generation through callbacks that take ``(original, *args)``."""
    next_seed, get_seed = seed_generator.SeedGenerator.next, random_seed.get_seed
    seed_generator.SeedGenerator.next = lambda *given, **named: of_keras(next_seed, *given, **named)
    random_seed.get_seed = lambda op_seed: of_tensorflow(get_seed, op_seed)


def restart_names() -> None:
    """Reset Keras's automatic name counters, so that every model built in a process gets the same names."""
    global_state.set_global_attribute(_NAME_COUNTS, defaultdict(int, _first_name_counts()))


@cache
def _first_name_counts() -> dict[str, int]:
    return dict(global_state.get_global_attribute(_NAME_COUNTS, {}))


def resources_written_by(operation: tf.Operation) -> list[tf.Tensor]:
    """Return the resources that an operation writes, including inside loop bodies and branches."""
    return list(auto_control_deps_utils.get_read_write_resource_inputs(operation)[1])
