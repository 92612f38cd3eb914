"""Reads the states of the global random generators, quickly if they are unchanged. Loaders need them several times a batch."""

from __future__ import annotations

import ctypes
import functools
import pickle
import random
import struct
import sys
from typing import Any

import numpy as np
import torch

from distroml.runtime.script.inside.state.loaders.values import GeneratorState
from distroml.runtime.training.state.values.variables import native

NUMPY: Any = getattr(np.random.random, "__self__")  # noqa: B009
PYTHON: Any = getattr(random.getstate, "__self__")  # noqa: B009
_bit_generator: Any = getattr(np.random, "get_bit_generator")  # noqa: B009 (public, but not in its types)
_TWISTER_BYTES = 625 * 4
"""The size of the Mersenne Twister's words and its position among them."""

_last: dict[int, tuple[object, GeneratorState]] = {}
"""The last state that was read of each generator, with the sign by which it is recognized."""


def state_of(generator: Any) -> GeneratorState:
    """Return the state of any random generator."""
    if generator is torch.default_generator:
        return GeneratorState(generator.get_state().numpy())
    if (sign := _sign_of(generator)) is None:
        return GeneratorState(native.generator_state(generator))
    if (last := _last.get(id(generator))) is not None and last[0] == sign:
        return last[1]
    state = GeneratorState(native.generator_state(generator))
    # NumPy draws normal numbers in pairs, and handing out the second changes nothing in the sign.
    is_told = generator is not NUMPY or not pickle.loads(state)["has_gauss"]
    _last[id(generator)] = sign if is_told else None, state
    return state


def restore(generator: object, state: bytes) -> None:
    """Set the state of any random generator."""
    _last.pop(id(generator), None)
    native.set_generator_state(generator, state)


def _sign_of(generator: Any) -> object:
    """Return a value that changes with a global generator's state and costs far less to get, or else None."""
    if generator is PYTHON:
        return (_PYTHON_WORDS.raw, generator.gauss_next) if _PYTHON_WORDS else random.getstate()
    if generator is NUMPY and type(bits := _bit_generator()) is np.random.MT19937:
        return _words_of(bits).raw
    return None


@functools.lru_cache(maxsize=1)  # which also keeps the memory alive
def _words_of(bits: Any) -> Any:
    return (ctypes.c_char * _TWISTER_BYTES).from_address(bits.ctypes.state_address)


def _python_words() -> Any:
    """Return the memory of Python's global generator, or None if it is not laid out as in today's CPython."""
    kind, header_bytes = random.Random.__mro__[1], object.__basicsize__
    if sys.implementation.name != "cpython" or kind.__basicsize__ < header_bytes + _TWISTER_BYTES:
        return None
    memory = (ctypes.c_char * _TWISTER_BYTES).from_address(id(PYTHON) + header_bytes)
    *words, position = random.getstate()[1]
    return memory if memory.raw == struct.pack("i624I", position, *words) else None


_PYTHON_WORDS = _python_words()
