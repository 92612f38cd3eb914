"""Reads and assigns Keras variables by names that are identical in every process."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

import keras
import numpy as np
import tensorflow as tf

from distroml.runtime.training.frameworks.arrays.engine import Arrays


class Variables:
    """The named variables of a model or optimizer, in Keras's order."""

    def __init__(self, variables: Iterable[keras.Variable], names: Sequence[str] = ()) -> None:
        self.all = list(variables)
        self.names = list(names) or names_of(self.all)
        self.specs = [tf.TensorSpec(variable.shape, variable.dtype) for variable in self.all]
        traced = tf.function(self._trace_assign, autograph=False)
        self._assign = traced.get_concrete_function(self.specs)

    def among(self, variables: Iterable[keras.Variable]) -> list[keras.Variable]:
        """Return the ``variables`` that belong to this collection."""
        own = {id(variable) for variable in self.all}
        return [variable for variable in variables if id(variable) in own]

    def names_for(self, variables: Iterable[keras.Variable]) -> list[str]:
        names = dict(zip(map(id, self.all), self.names, strict=True))
        return [names[id(variable)] for variable in variables]

    def read(self, only: Sequence[keras.Variable] | None = None) -> dict[str, np.ndarray]:
        """Return the current values by name. No copy is needed, because TensorFlow copies shared memory on write."""
        chosen = self.all if only is None else only
        values = (np.asarray(variable.value.value()) for variable in chosen)
        return dict(zip(self.names_for(chosen), values, strict=True))

    def assign(self, values: Arrays) -> None:
        """Assign copies of ``values``. TensorFlow would retain borrowed memory, and aborts if it is unaligned."""
        self._assign([tf.constant(values[name]) for name in self.names])

    def _trace_assign(self, values: Sequence[tf.Tensor]) -> None:
        for variable, value in zip(self.all, values, strict=True):
            variable.value.assign(value)


def names_of(variables: Iterable[keras.Variable]) -> list[str]:
    """Return the variables' paths, such as ``sequential/dense/kernel``, numbering duplicates from ``#2``."""
    seen: Counter[str] = Counter()
    names = []
    for variable in variables:
        # Without a slash, it could be the name of a method of the module that holds it.
        path = variable.path if "/" in variable.path else f"/{variable.path}"
        seen[path] += 1
        names.append(path if seen[path] == 1 else f"{path}#{seen[path]}")
    return names
