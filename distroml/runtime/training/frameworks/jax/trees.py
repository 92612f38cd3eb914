"""Conversion between JAX pytrees and flat dicts of named arrays."""

from __future__ import annotations

from functools import cache
from typing import Any

import jax
import numpy as np
from jax.tree_util import keystr

from distroml.errors import InvalidDataset, InvalidSpec
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.frameworks.arrays.engine import Arrays
from distroml.runtime.training.frameworks.jax.names import name_of

_say_once = cache(say)


def named(tree: Any, *prefix: str) -> dict[str, Any]:
    """Flatten a pytree into a dict keyed by path, converting random keys to their raw data."""
    leaves = jax.tree.leaves_with_path(tree)
    arrays = {
        name_of([*prefix, *(keystr((key,), simple=True) for key in path)]): (
            jax.random.key_data(leaf) if _is_key(leaf) else leaf
        )
        for path, leaf in leaves
    }
    if len(arrays) < len(leaves):
        raise InvalidSpec(
            "Two arrays of the model or the optimizer have paths that read the same, such as 0 and '0'. Rename one.",
            field="entrypoint",
        )
    return arrays


class Structure:
    """The structure of a pytree without its arrays, used to rebuild the tree from the output of ``named``."""

    def __init__(self, tree: Any, *prefix: str) -> None:
        leaves, self._tree = jax.tree.flatten(tree)
        self._generators = {
            name: jax.random.key_impl(leaf) if _is_key(leaf) else None
            for name, leaf in zip(named(tree, *prefix), leaves, strict=True)
        }

    def filled(self, arrays: Arrays) -> Any:
        return self._tree.unflatten(
            arrays[name] if impl is None else jax.random.wrap_key_data(arrays[name], impl=impl)
            for name, impl in self._generators.items()
        )


def _is_key(leaf: Any) -> bool:
    return isinstance(leaf, jax.Array) and jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key)


def on_host(tree: Any) -> Any:
    """Convert all leaves to NumPy arrays.

    This blocks until JAX's asynchronous computation is done, which reads memory that the next step overwrites.
    """
    return jax.tree.map(np.asarray, tree)


def as_jax_takes(array: Any, name: str) -> Any:
    """Cast an array to the dtype that JAX would compute it in.

    Raises:
        InvalidDataset: an integer would lose its upper bits, which JAX drops in silence.
    """
    array = np.asarray(array)
    dtype = jax.dtypes.canonicalize_dtype(array.dtype)
    narrow = array.astype(dtype, copy=False)
    if dtype.kind in "iu" and dtype != array.dtype and len(lost := array[narrow != array]):
        raise InvalidDataset(
            f"{name} holds {lost[0]}, and JAX computes with {dtype}, which would make it {lost.astype(dtype)[0]}. Use smaller "
            "numbers, or set JAX_ENABLE_X64: 1 in the job's env."
        )
    return narrow


def numbers_of(batch: Any, name: str = "batch") -> Any:
    """Cast a batch to JAX dtypes, dropping non-numeric fields such as raw text."""
    if isinstance(batch, dict):
        fields = {key: numbers_of(value, f"{name}[{key!r}]") for key, value in batch.items()}
        return {
            key: value for key, value in fields.items() if value is not None or batch[key] is None
        }
    if isinstance(batch, tuple):
        parts = [numbers_of(part, f"{name}[{at}]") for at, part in enumerate(batch)]
        return type(batch)(*parts) if hasattr(batch, "_fields") else tuple(parts)
    if batch is None:
        return None
    if batch.dtype.kind in "OSUTMm":
        _say_once(f"{name} does not hold a number for each sample, so the loss does not get it.")
        return None
    return as_jax_takes(batch, name)
