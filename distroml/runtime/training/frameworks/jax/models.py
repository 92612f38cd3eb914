"""Wrappers that present NNX, Linen and pytree models as pure functions of their arrays."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Any, ClassVar, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen, nnx

from distroml.errors import InvalidSpec
from distroml.runtime.training.frameworks.arrays.engine import Arrays, Weights
from distroml.runtime.training.frameworks.jax.names import LINEN, NNX, PARAMS, PYTREE, STATE
from distroml.runtime.training.frameworks.jax.trees import Structure, named

Use = Callable[[Any], Any]
"""A callback that takes a model and computes a result, such as the loss."""


class Called(NamedTuple):
    """The result of one model call and the state that the call changed."""

    result: Any
    statistics: Arrays
    overwritten: Mapping[str, Any]
    """A flag for each parameter that the call assigned, which is true if its value changed."""


class Model(ABC):
    kind: ClassVar[str]
    trained: Structure
    """The structure of the tree that the optimizer sees. It matches a plain JAX loop, so Optax masks work."""
    normalizes_weights = False
    """Whether a layer renormalizes parameters in every pass, so that its writes can safely be discarded."""

    @abstractmethod
    def call(self, use: Use, weights: Weights, key: jax.Array, *, train: bool) -> Called:
        """Call ``use`` on the model with ``weights``, deriving the layers' random keys from ``key``."""


def model_of(
    built: Any, trains: Any, initialize: Callable[[linen.Module], Any]
) -> tuple[Model, Weights]:
    """Split the result of ``build_model`` into a stateless ``Model`` and its weights.

    Args:
        trains: the filter ``JaxAdapter.trains``.
        initialize: creates the variables of a Linen module.
    """
    if isinstance(built, nnx.Module):
        return _Nnx.of(built, nnx.Param if trains is None else trains)
    if trains is not None:
        raise InvalidSpec(
            "The adapter's 'trains' is for NNX models. Freeze the weights of others in the optimizer, with optax.partition.",
            field="entrypoint",
        )
    if isinstance(built, linen.Module):
        return _Linen.of(built, initialize(built))
    if isinstance(built, tuple) and len(built) == 2 and isinstance(built[0], linen.Module):
        return _Linen.of(*built)
    _refuse_hidden_state(built)
    return _Pytree.of(built)


def _refuse_hidden_state(tree: Any) -> None:
    """Raise ``InvalidSpec`` if a plain pytree contains Flax modules or their state.

    Their statistics would be trained like weights, and their dropout masks would never change.
    """

    def is_module(node: Any) -> bool:
        return isinstance(node, nnx.Module | nnx.BatchStat | nnx.RngState | linen.Module)

    has_modules = any(map(is_module, jax.tree.leaves(tree, is_leaf=is_module)))
    if has_modules or (isinstance(tree, Mapping) and "batch_stats" in tree):
        raise InvalidSpec(
            f"build_model returns a {type(tree).__name__} with modules or their statistics in it. Return one module that "
            "has all others, or the pair (Linen module, variables).",
            field="entrypoint",
        )


class _Nnx(Model):
    """A Flax NNX model. Its random streams are reseeded for each step and shard instead of being saved."""

    kind = NNX
    _PREFIXES = (PARAMS, PARAMS, STATE)

    def __init__(self, module: nnx.Module, trains: Any) -> None:
        trains = nnx.All(trains, nnx.Not(nnx.BatchStat))  # a path filter would match these too
        self._kinds = (nnx.RngState, trains, nnx.Any(nnx.Param, nnx.Not(nnx.Variable)), ...)
        self._graph, self._streams, *states = self._split(module)
        self._variables = list(map(jax.tree.structure, states))
        self._structures = list(map(Structure, map(nnx.as_pure, states), self._PREFIXES))
        self.trained = self._structures[0]
        self.normalizes_weights = any(
            isinstance(node, nnx.WeightNorm | nnx.SpectralNorm)
            for _, node in nnx.iter_graph(module)
        )

    @classmethod
    def of(cls, module: nnx.Module, trains: Any) -> tuple[Model, Weights]:
        model = cls(module, trains)
        return model, model.weights_of(module)

    def call(self, use: Use, weights: Weights, key: jax.Array, *, train: bool) -> Called:
        states = [
            variables.unflatten(jax.tree.leaves(structure.filled(arrays)))
            for variables, structure, arrays in zip(
                self._variables, self._structures, weights, strict=True
            )
        ]
        module = nnx.merge(self._graph, _reseeded(self._streams, key), *states, copy=True)
        if not train:
            module.eval()
        result = use(module)
        before, after = {**weights.trained, **weights.frozen}, self.weights_of(module)
        # Compare values, because transforms such as nnx.scan also write back what they only read.
        overwritten = {
            name: ~jnp.array_equal(array, before[name], equal_nan=True) if name in before else True
            for name, array in {**after.trained, **after.frozen}.items()
            if array is not before.get(name)
        }
        return Called(result, after.statistics, overwritten)

    def weights_of(self, module: nnx.Module) -> Weights:
        _, _, *states = self._split(module)
        return Weights(*map(named, map(nnx.as_pure, states), self._PREFIXES))

    def _split(self, module: nnx.Module) -> tuple[Any, ...]:
        nnx.pop(module, nnx.Intermediate)  # valid for a single call only
        return nnx.split(module, *self._kinds)


def _reseeded(streams: Any, key: jax.Array) -> Any:
    """Return NNX random streams with keys derived from ``key`` (one per stacked layer) and counts reset."""
    leaves, tree = jax.tree.flatten(streams)
    return tree.unflatten(
        jax.random.split(jax.random.fold_in(key, place), leaf.shape)
        if jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key)
        else jnp.zeros_like(leaf)
        for place, leaf in enumerate(leaves)
    )


class _Linen(Model):
    """A Flax Linen model, whose ``params`` are trained and whose other collections are statistics."""

    kind = LINEN

    def __init__(self, module: linen.Module, params: Any, others: dict[str, Any]) -> None:
        self._module, self._collections = module, list(others)
        self.trained, self._others = Structure(params, PARAMS), Structure(others)

    @classmethod
    def of(cls, module: linen.Module, variables: Any) -> tuple[Model, Weights]:
        if not isinstance(variables, Mapping) or PARAMS not in variables:
            raise InvalidSpec(
                "The variables of the Linen module have no 'params'. The loss must call the model; if build_model returns "
                "variables, they are as init makes them: {'params': ...}.",
                field="entrypoint",
            )
        if linen.fp8_ops.OVERWRITE_WITH_GRADIENT in variables:
            raise InvalidSpec(
                "The Linen module has variables that are overwritten with their gradients, as in float8 training, which is not "
                "supported. Use bfloat16.",
                field="entrypoint",
            )
        others = {
            name: collection
            for name, collection in linen.meta.unbox(variables).items()
            if not _is_sown(collection)
        }
        params = others.pop(PARAMS)
        return cls(module, params, others), Weights(named(params, PARAMS), {}, named(others))

    def call(self, use: Use, weights: Weights, key: jax.Array, *, train: bool) -> Called:
        variables = {PARAMS: self.trained.filled(weights.trained)} | self._others.filled(
            weights.statistics
        )
        apply = linen.apply(use, self._module, mutable=linen.DenyList(PARAMS))
        result, changed = apply(variables, rngs=linen_streams(key))
        kept = {
            name: collection
            for name, collection in changed.items()
            if name in self._collections or not _is_sown(collection)
        }
        return Called(result, named(kept), {})


def linen_streams(key: jax.Array) -> dict[str, jax.Array]:
    """Derive Linen's ``params`` and ``dropout`` random streams from ``key``.

    Other streams fall back to ``params``. Dropout needs its own, since a ``scan`` over shared weights splits only that.
    """
    return dict(zip((PARAMS, "dropout"), jax.random.split(key), strict=True))


def _is_sown(collection: Any) -> bool:
    """Return whether a collection holds only per-call values recorded by ``sow``."""
    leaves = jax.tree.leaves(collection, is_leaf=lambda node: type(node) is tuple)
    return all(type(leaf) is tuple for leaf in leaves)


class _Pytree(Model):
    """A model given as a plain pytree, whose floating-point arrays are trained."""

    kind = PYTREE

    def __init__(self, trained: Any, frozen: Any, constants: Any) -> None:
        self.trained, self._frozen = Structure(trained, PARAMS), Structure(frozen, PARAMS)
        self._constants = constants

    @classmethod
    def of(cls, tree: Any) -> tuple[Model, Weights]:
        def only(wanted: Callable[[Any], bool]) -> Any:
            return jax.tree.map(lambda leaf: leaf if wanted(leaf) else None, tree)

        trained, frozen = (
            only(_has_floats),
            only(lambda leaf: _is_array(leaf) and not _has_floats(leaf)),
        )
        model = cls(trained, frozen, only(lambda leaf: not _is_array(leaf)))
        return model, Weights(named(trained, PARAMS), named(frozen, PARAMS), {})

    def call(self, use: Use, weights: Weights, key: jax.Array, *, train: bool) -> Called:
        parts = (
            self.trained.filled(weights.trained),
            self._frozen.filled(weights.frozen),
            self._constants,
        )
        return Called(
            use(jax.tree.map(_the_one, *parts, is_leaf=lambda node: node is None)), {}, {}
        )


def _is_array(leaf: Any) -> bool:
    return isinstance(leaf, jax.Array | np.ndarray | np.generic)


def _has_floats(leaf: Any) -> bool:
    return _is_array(leaf) and jax.dtypes.issubdtype(leaf.dtype, jnp.inexact)


def _the_one(*leaves: Any) -> Any:
    return next((leaf for leaf in leaves if leaf is not None), None)
