"""The three kinds of model, each as a pure function of its arrays."""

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
"""Computes something with a model."""


class Called(NamedTuple):
    """What one use of a model has made."""

    result: Any
    statistics: Arrays
    overwritten: Mapping[str, Any]
    """For each parameter that it may have changed, whether it has."""


class Model(ABC):
    kind: ClassVar[str]
    trained: Structure
    """The tree that the optimizer sees: the same as in a plain loop, so that its masks fit."""
    normalizes_weights = False
    """Whether it has a layer that overwrites parameters anew in each pass, so that nothing is lost with them."""

    @abstractmethod
    def call(self, use: Use, weights: Weights, key: jax.Array, *, train: bool) -> Called:
        """The layers' random keys follow from ``key``."""


def model_of(
    built: Any, trains: Any, initialize: Callable[[linen.Module], Any]
) -> tuple[Model, Weights]:
    """Take apart what ``build_model`` has returned.

    Args:
        trains: the adapter's.
        initialize: makes the variables of a Linen module.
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
    """As a plain pytree, its statistics would be trained and its dropout masks would never change."""

    def is_module(one: Any) -> bool:
        return isinstance(one, nnx.Module | nnx.BatchStat | nnx.RngState | linen.Module)

    has_modules = any(map(is_module, jax.tree.leaves(tree, is_leaf=is_module)))
    if has_modules or (isinstance(tree, Mapping) and "batch_stats" in tree):
        raise InvalidSpec(
            f"build_model returns a {type(tree).__name__} with modules or their statistics in it. Return one module that "
            "has all others, or the pair (Linen module, variables).",
            field="entrypoint",
        )


class _Nnx(Model):
    """Random streams are no state: each shard needs its own, and they follow from the place in the run."""

    kind = NNX
    _PREFIXES = (PARAMS, PARAMS, STATE)

    def __init__(self, module: nnx.Module, trains: Any) -> None:
        trains = nnx.All(trains, nnx.Not(nnx.BatchStat))  # a filter by path has them too
        self._kinds = (nnx.RngState, trains, nnx.Any(nnx.Param, nnx.Not(nnx.Variable)), ...)
        self._graph, self._streams, *states = self._split(module)
        self._variables = list(map(jax.tree.structure, states))
        self._structures = list(map(Structure, map(nnx.as_pure, states), self._PREFIXES))
        self.trained = self._structures[0]
        self.normalizes_weights = any(
            isinstance(one, nnx.WeightNorm | nnx.SpectralNorm) for _, one in nnx.iter_graph(module)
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
        # By their values: a transform such as nnx.scan also writes back what it has only read.
        overwritten = {
            name: ~jnp.array_equal(one, before[name], equal_nan=True) if name in before else True
            for name, one in {**after.trained, **after.frozen}.items()
            if one is not before.get(name)
        }
        return Called(result, after.statistics, overwritten)

    def weights_of(self, module: nnx.Module) -> Weights:
        _, _, *states = self._split(module)
        return Weights(*map(named, map(nnx.as_pure, states), self._PREFIXES))

    def _split(self, module: nnx.Module) -> tuple[Any, ...]:
        nnx.pop(module, nnx.Intermediate)  # they are of one call
        return nnx.split(module, *self._kinds)


def _reseeded(streams: Any, key: jax.Array) -> Any:
    """Streams have a key and a count; those of stacked layers have one for each layer."""
    leaves, tree = jax.tree.flatten(streams)
    return tree.unflatten(
        jax.random.split(jax.random.fold_in(key, place), leaf.shape)
        if jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key)
        else jnp.zeros_like(leaf)
        for place, leaf in enumerate(leaves)
    )


class _Linen(Model):
    """``params`` are trained, and the other collections are statistics."""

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
            name: one for name, one in linen.meta.unbox(variables).items() if not _is_sown(one)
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
            name: one
            for name, one in changed.items()
            if name in self._collections or not _is_sown(one)
        }
        return Called(result, named(kept), {})


def linen_streams(key: jax.Array) -> dict[str, jax.Array]:
    """Other streams fall back to ``params``. A ``scan`` over shared weights splits only that of dropout."""
    return dict(zip((PARAMS, "dropout"), jax.random.split(key), strict=True))


def _is_sown(collection: Any) -> bool:
    """Whether it has only what ``sow`` collects, which is of one call."""
    leaves = jax.tree.leaves(collection, is_leaf=lambda one: type(one) is tuple)
    return all(type(one) is tuple for one in leaves)


class _Pytree(Model):
    """Its arrays of floats are trained."""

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
            only(lambda one: _is_array(one) and not _has_floats(one)),
        )
        model = cls(trained, frozen, only(lambda one: not _is_array(one)))
        return model, Weights(named(trained, PARAMS), named(frozen, PARAMS), {})

    def call(self, use: Use, weights: Weights, key: jax.Array, *, train: bool) -> Called:
        parts = (
            self.trained.filled(weights.trained),
            self._frozen.filled(weights.frozen),
            self._constants,
        )
        return Called(use(jax.tree.map(_the_one, *parts, is_leaf=lambda one: one is None)), {}, {})


def _is_array(leaf: Any) -> bool:
    return isinstance(leaf, jax.Array | np.ndarray | np.generic)


def _has_floats(leaf: Any) -> bool:
    return _is_array(leaf) and jax.dtypes.issubdtype(leaf.dtype, jnp.inexact)


def _the_one(*leaves: Any) -> Any:
    return next((one for one in leaves if one is not None), None)
