"""Keras's variables under names that are the same in each process, and values for them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

import keras
import numpy as np
import tensorflow as tf

from distroml.runtime.training.frameworks.arrays.engine import Arrays


class Variables:
    """Those of a model or of an optimizer, in Keras's order."""

    def __init__(self, variables: Iterable[keras.Variable], names: Sequence[str] = ()) -> None:
        self.all = list(variables)
        self.names = list(names) or names_of(self.all)
        self.specs = [tf.TensorSpec(one.shape, one.dtype) for one in self.all]
        traced = tf.function(self._trace_assign, autograph=False)
        self._assign = traced.get_concrete_function(self.specs)

    def among(self, variables: Iterable[keras.Variable]) -> list[keras.Variable]:
        """Those of ``variables`` that are here."""
        own = {id(one) for one in self.all}
        return [one for one in variables if id(one) in own]

    def names_for(self, variables: Iterable[keras.Variable]) -> list[str]:
        names = dict(zip(map(id, self.all), self.names, strict=True))
        return [names[id(one)] for one in variables]

    def read(self, only: Sequence[keras.Variable] | None = None) -> dict[str, np.ndarray]:
        """Their present values, without a copy: TensorFlow does not write to memory that somebody else still has."""
        chosen = self.all if only is None else only
        values = (np.asarray(one.value.value()) for one in chosen)
        return dict(zip(self.names_for(chosen), values, strict=True))

    def assign(self, values: Arrays) -> None:
        """Give them copies: a variable would keep memory that it was lent, and TensorFlow aborts on any that is not aligned."""
        self._assign([tf.constant(values[name]) for name in self.names])

    def _trace_assign(self, values: Sequence[tf.Tensor]) -> None:
        for variable, value in zip(self.all, values, strict=True):
            variable.value.assign(value)


def names_of(variables: Iterable[keras.Variable]) -> list[str]:
    """Their paths, such as ``sequential/dense/kernel``. A path that comes again gets ``#2``, and so on."""
    seen: Counter[str] = Counter()
    names = []
    for variable in variables:
        # Without a slash, it could be the name of a method of the module that holds it.
        path = variable.path if "/" in variable.path else f"/{variable.path}"
        seen[path] += 1
        names.append(path if seen[path] == 1 else f"{path}#{seen[path]}")
    return names
