"""The RNG states of a script. They are restored rather than reseeded, so its random numbers are unchanged."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from distroml.runtime.training.state.values.seeding import accelerator_in_use, seed_all
from distroml.runtime.training.state.values.user_generators import OwnGenerators, generators_in

_ACCELERATOR = "#cuda"
"""The key of the accelerator's RNG in saved states, for every type of accelerator."""


class Randomness:
    """The global RNGs of torch, numpy and ``random``, plus those found in ``owners``, as a stateful object."""

    def __init__(self, owners: dict[str, object]) -> None:
        self._found = generators_in(owners)

    def state_dict(self) -> dict[str, Any]:
        return {name: state_of(generator) for name, generator in self._all().items()}

    def load_state_dict(self, states: dict[str, Any]) -> None:
        for name, generator in self._all().items():
            if name in states:
                set_state(generator, states[name])

    def take_over(self, states: dict[str, Any]) -> None:
        """Load a lost process's RNG states, first initializing the accelerator if they include its state.

        The lost process may have first used the accelerator during training, as ``torch.compile`` does.
        """
        if _ACCELERATOR in states and torch.accelerator.is_available():
            torch.accelerator.current_stream()  # initializes it
        self.load_state_dict(states)

    def seed(self, *words: int | str) -> None:
        """Seed all generators from ``words``, which identify the position in the run."""
        seed_all(*words)
        OwnGenerators(**self._found).seed(repr(words).encode())

    @contextmanager
    def preserved(self) -> Iterator[None]:
        """Restore all RNG states at the end of the block."""
        states = self.state_dict()
        try:
            yield
        finally:
            self.load_state_dict(states)

    def _all(self) -> dict[str, Any]:
        generators = {"#torch": torch.default_generator, "#numpy": np.random, "#python": random}
        if accelerator := accelerator_in_use():
            generators[_ACCELERATOR] = SimpleNamespace(
                get_state=accelerator.get_rng_state, set_state=accelerator.set_rng_state
            )
        return generators | self._found


def state_of(generator: Any) -> Any:
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    if hasattr(generator, "get_state"):
        return generator.get_state()
    version, words, gauss = generator.getstate()
    return version, np.array(words, np.uint32), gauss  # 625 numbers are slow to encode one by one


def set_state(generator: Any, state: Any) -> None:
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif hasattr(generator, "set_state"):
        generator.set_state(state)
    else:
        version, words, gauss = state
        generator.setstate((version, tuple(words.tolist()), gauss))
