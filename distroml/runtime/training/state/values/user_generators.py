"""Finds and seeds random generators held by the user's objects, such as a dataset's ``self.rng``.

Their state advances with each draw, so a worker that replaces another would draw something else. They are searched
for once, and then seeded with the global ones. A generator's path keys its seed, and its state in a script's checkpoint, so which
ones are found here, and under which paths, must never change. ``batches.data_generators`` covers those that are kept elsewhere.
"""

from __future__ import annotations

import hashlib
import random
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch

from distroml.runtime.training.state.values.variables.kinds import info_of
from distroml.runtime.training.state.values.variables.search import (
    Limits,
    Variable,
    View,
    variables,
)

MAX_SEARCHED = 4096
"""The maximum number of objects that one breadth-first search visits."""
MAX_ELEMENTS = 64
"""The maximum number of elements searched in each list, tuple or dict."""
GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)
_CODE = (type, ModuleType, BuiltinFunctionType, FunctionType, MethodType)
_LEAVES = (
    str,
    bytes,
    bytearray,
    int,
    float,
    np.ndarray,
    np.generic,
    torch.Tensor,
    *_CODE,
    *GENERATORS,
)


@dataclass(frozen=True)
class Controls:
    """Callbacks that seed one generator or restore its earlier state."""

    seed: Callable[[int], object]
    rewind: Callable[[], object]


class OwnGenerators:
    """The random generators found in user objects, keyed by paths such as ``dataset.transform.rng``."""

    def __init__(self, **owners: object) -> None:
        self._kept: dict[str, Controls] = {}
        self._known = {id(generator): generator for generator in _global_generators()}
        self.search(**owners)

    def search(self, **owners: object) -> None:
        """Add the generators found in ``owners``. A known generator keeps its first path."""
        for path, generator in generators_in(owners).items():
            if generator not in self:
                self._known[id(generator)] = generator
                self._kept[path] = controls_of(generator)

    def __contains__(self, generator: object) -> bool:
        """Return whether a generator is one of these, or a global one."""
        return id(generator) in self._known

    def seed(self, digest: bytes) -> None:
        """Seed each generator from ``digest`` and its path."""
        for path, controls in self._kept.items():
            own = hashlib.sha256(digest + path.encode()).digest()
            controls.seed(int.from_bytes(own[:8], "big") >> 1)

    def rewind(self) -> None:
        """Restore each generator to the state that it had when it was found."""
        for controls in self._kept.values():
            controls.rewind()

    def states(self) -> list[object]:
        """Return the present state of each generator, including the global ones."""
        return [_state_of(generator) for generator in self._known.values()]


def generators_in(owners: dict[str, object]) -> dict[str, object]:
    """Return the generators reachable from ``owners``, keyed by path."""
    found = variables(owners, Limits(sys.maxsize, view=View(_attributes_and_items, MAX_SEARCHED)))
    return {
        ".".join(map(format, variable.path)): variable.value
        for variable in found
        if info_of(type(variable.value)).kind == "generator"
        and (len(variable.path) == 1 or not found.is_alias(variable))
    }


def _global_generators() -> list[object]:
    """Return the global generators, which ``seed_all`` seeds directly and user modules may alias."""
    return [torch.default_generator, np.random.mtrand._rand, random._inst]


def controls_of(generator: Any) -> Controls:
    """Return callbacks that seed a generator and that restore its current state."""
    if isinstance(generator, torch.Generator):
        torch_state = generator.get_state()
        return Controls(generator.manual_seed, lambda: generator.set_state(torch_state))
    if isinstance(generator, np.random.Generator):
        bits = generator.bit_generator
        bits_state = bits.state

        def seed_bits(seed: int) -> None:
            bits.state = type(bits)(seed).state

        return Controls(seed_bits, lambda: setattr(bits, "state", bits_state))
    if isinstance(generator, np.random.RandomState):
        legacy_state = generator.get_state()
        return Controls(
            lambda seed: generator.seed(seed & 0xFFFF_FFFF),
            lambda: generator.set_state(legacy_state),
        )
    random_state = generator.getstate()
    return Controls(generator.seed, lambda: generator.setstate(random_state))


def _state_of(generator: Any) -> object:
    if isinstance(generator, torch.Generator):
        return generator.get_state().numpy()
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    is_legacy = isinstance(generator, np.random.RandomState)
    return generator.get_state(legacy=False) if is_legacy else generator.getstate()


def _attributes_and_items(variable: Variable) -> list[tuple[object, object]]:
    """Return an object's first items and its instance attributes. Code and arrays have none."""
    value = variable.value
    if isinstance(value, _LEAVES):
        return []
    held: list[tuple[object, object]] = []
    # By its type: TensorFlow's proxies only pretend to be dicts.
    if issubclass(type(value), dict):
        held += islice(dict.items(value), MAX_ELEMENTS)
    elif isinstance(value, (list, tuple)):
        held += enumerate(islice(value, MAX_ELEMENTS))
    with suppress(TypeError):  # it has no attributes of its own
        held += vars(value).items()
    return [pair for pair in held if type(pair[1]) is not bool]


def generators_of_module(module: ModuleType) -> dict[str, object]:
    """Return the random generators among a module's globals, by name."""
    return {name: value for name, value in vars(module).items() if isinstance(value, GENERATORS)}
