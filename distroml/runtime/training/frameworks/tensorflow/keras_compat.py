"""The private names of Keras and TensorFlow that are used, each for something that has no public way."""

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
    """The model and all layers in it, at any depth."""
    return list(model._flatten_layers())


def seed_generators_in(model: keras.Model) -> list[keras.random.SeedGenerator]:
    found = {id(one): one for layer in layers_in(model) for one in layer._seed_generators}
    return list(found.values())


def call_for_training(model: keras.Model, inputs: Any, *, training: bool) -> Any:
    return model(inputs, training=training) if model._call_has_training_arg else model(inputs)


def compute_loss(model: keras.Model, *arguments: Any, training: bool) -> tf.Tensor:
    """``model.compute_loss``, which need not take ``training``."""
    return model._compute_loss(*arguments, training=training)


def output_losses(model: keras.Model) -> list[keras.metrics.Mean]:
    """The metrics that follow the loss of each output; none if there is only one."""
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
    """Have each draw get its seed from one of these, which are given the usual function and its arguments."""
    next_seed, get_seed = seed_generator.SeedGenerator.next, random_seed.get_seed
    seed_generator.SeedGenerator.next = lambda *given, **named: of_keras(next_seed, *given, **named)
    random_seed.get_seed = lambda op_seed: of_tensorflow(get_seed, op_seed)


def restart_names() -> None:
    """Number the next layers and metrics as at the first call, so that a second model of a process is named like the first."""
    global_state.set_global_attribute(_NAME_COUNTS, defaultdict(int, _first_name_counts()))


@cache
def _first_name_counts() -> dict[str, int]:
    return dict(global_state.get_global_attribute(_NAME_COUNTS, {}))


def resources_written_by(operation: tf.Operation) -> list[tf.Tensor]:
    """Also by the body of a loop or a branch."""
    return list(auto_control_deps_utils.get_read_write_resource_inputs(operation)[1])
