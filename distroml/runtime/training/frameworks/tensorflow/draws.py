"""Makes Keras random numbers outside the model, such as in a dataset, reproducible after a recovery.

``keras.random`` is seeded by the position in the run. ``tf.random`` is rejected: its kernels have private state that is
reset only by clearing TensorFlow's caches, which is too slow to do at every step.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from typing import Any
from weakref import WeakKeyDictionary

import keras
import numpy as np
import tensorflow as tf
import torch

from distroml.errors import InvalidSpec
from distroml.runtime.training.frameworks.tensorflow import keras_compat
from distroml.runtime.training.frameworks.tensorflow.refusals import refusal

_is_left_alone = ContextVar("is_left_alone", default=False)


@contextmanager
def left_alone() -> Iterator[None]:
    """Suspend position-based seeding while building or tracing, so each generator uses its own seed."""
    token = _is_left_alone.set(True)
    try:
        yield
    finally:
        _is_left_alone.reset(token)


def seed_globals(seed: int) -> None:
    """Seed the global TensorFlow and Keras generators, which unseeded draws use inside ``left_alone``."""
    tf.random.set_seed(seed % 2**31)
    keras_compat.global_seed_generator().state.assign(np.array([seed % 2**31, 0]))


@cache
def key_by_place() -> None:
    """Seed ``keras.random`` by the position in the run, and reject ``tf.random``, outside of ``left_alone``.

    This affects the whole process, so call it only in workers, which serve one job.
    """
    keras_compat.wrap_draws(_Seeds().next, _seeds_of_kernel)


class _Seeds:
    """A source of Keras seeds derived from PyTorch's generator.

    The runtime seeds that generator for each part of a batch and for each transformed sample.
    """

    def __init__(self) -> None:
        self._key: int | None = None
        self._counts: WeakKeyDictionary[object, int] = WeakKeyDictionary()

    def next(self, usual: Callable[..., Any], generator: Any, ordered: bool = True) -> Any:
        if _is_left_alone.get():
            return usual(generator, ordered)
        if not tf.executing_eagerly():
            raise _refused("keras.random in a tf.function")
        if torch.initial_seed() != self._key:
            # Reseed with the key, so that the runtime's next seeding is detectable even if it repeats a position.
            self._key = int(torch.randint(2**62, ()))
            torch.default_generator.manual_seed(self._key)
            self._counts.clear()
        # Generators with the same seed draw the same, as those for an image and its mask must.
        own = generator.get_config()["seed"]
        counted = self if own is None else generator
        count = self._counts[counted] = self._counts.get(counted, 0) + 1
        digest = hashlib.sha256(repr((self._key, own, count)).encode()).digest()
        return keras.ops.convert_to_tensor(np.frombuffer(digest, "<i4", 2), generator.state.dtype)


def _seeds_of_kernel(usual: Callable[..., Any], op_seed: int | None) -> Any:
    if not _is_left_alone.get():
        raise _refused("tf.random")
    return usual(op_seed)


def _refused(what: str) -> InvalidSpec:
    return refusal(
        f"A dataset draws with {what}, which would give other samples after a recovery. Draw with NumPy, keras.random or Keras's "
        "random layers, outside of tf.function."
    )
