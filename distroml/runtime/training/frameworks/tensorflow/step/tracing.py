"""Chooses input signatures for tracing TensorFlow graphs, and finds the state that a graph changes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from distroml.runtime.training.frameworks.tensorflow import keras_compat
from distroml.runtime.training.frameworks.tensorflow.batches import Batch
from distroml.runtime.training.frameworks.tensorflow.refusals import refusal

Graph = Any
"""A concrete function of TensorFlow."""
Shapes = Mapping[tuple[Any, ...], Sequence[int | None]]
"""Array shapes keyed by their path in a batch, with None for dynamic dimensions."""
_CHANGE_TABLES = ("LookupTableInsert", "LookupTableRemove")


def usual_shapes(model: keras.Model, example: Batch) -> Shapes:
    """Return the example's shapes, with None for the batch dimension and the model's dynamic dimensions."""
    declared = getattr(model, "inputs", None) or ()
    open_sizes = {
        (axis, size)
        for symbol, array in zip(declared, keras.tree.flatten(example[0]), strict=False)
        for axis, (fixed, size) in enumerate(zip(symbol.shape, np.shape(array), strict=False))
        if fixed is None
    }
    return {
        path: [
            None if axis == 0 or (axis, size) in open_sizes else size
            for axis, size in enumerate(np.shape(array))
        ]
        for path, array in keras.tree.flatten_with_path(example)
    }


def signature_of(batch: Batch, usual: Shapes) -> Any:
    """Return the tensor specs to trace ``batch`` with. A dimension is static only if its size matches ``usual``.

    TensorFlow's own choice depends on the batches that a process has seen. Different graphs may round differently, so a
    replacement worker must derive the same graph from the batch alone.
    """

    def spec(path: tuple[Any, ...], array: Any) -> tf.TensorSpec | None:
        if array is None:
            return None
        like = usual.get(path, ())
        shape = [
            size if axis < len(like) and like[axis] == size else None
            for axis, size in enumerate(array.shape)
        ]
        return tf.TensorSpec(shape, array.dtype)

    specs = [spec(path, array) for path, array in keras.tree.flatten_with_path(batch)]
    return keras.tree.pack_sequence_as(batch, specs)


def written_by(graph: Graph, known: Sequence[keras.Variable], what: str) -> list[keras.Variable]:
    """Return the ``known`` variables that ``graph`` may write, in order.

    Args:
        what: the graph's name in error messages.

    Raises:
        InvalidSpec: the graph has other state, which would be lost in a recovery.
    """
    _check_operations(graph, what)
    outside = {id(inner): outer for outer, inner in graph.graph.captures}
    handles = {
        id(outside.get(id(handle)))
        for operation in graph.graph.get_operations()
        for handle in keras_compat.resources_written_by(operation)
    }
    ours = {id(variable.value.handle) for variable in known}
    for variable in graph.variables:
        if id(variable.handle) in handles - ours:
            raise refusal(
                f"{what} changes the variable '{variable.name.removesuffix(':0')}', which would be lost in a recovery. Make it with "
                "add_weight; keep a keras.random.SeedGenerator in an attribute of its layer."
            )
    return [variable for variable in known if id(variable.value.handle) in handles]


def _check_operations(graph: Graph, what: str) -> None:
    for node in _nodes(graph):
        if "seed2" in node.attr:  # each kernel that has a generator of its own takes two seeds
            raise refusal(
                f"{what} uses tf.random ({node.op} in '{node.name}'), whose state would be lost in a recovery. Use keras.random "
                "or a layer of Keras, such as Dropout."
            )
        if node.op.startswith(_CHANGE_TABLES):
            raise refusal(
                f"{what} changes a lookup table ('{node.name}'), which would be lost in a recovery. Fill it in build_model."
            )


def _nodes(graph: Graph) -> Iterable[Any]:
    definition = graph.graph.as_graph_def()
    yield from definition.node
    for function in definition.library.function:
        yield from function.node_def
