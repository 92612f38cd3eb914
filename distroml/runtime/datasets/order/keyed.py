"""Keyed pseudo-random orders, many at a time. Only integer arithmetic, so every machine and version of numpy agrees."""

from __future__ import annotations

import hashlib

import numpy as np
from numpy.typing import NDArray

from distroml.runtime.datasets.order.permutation import MULTIPLIER_1, MULTIPLIER_2

Numbers = NDArray[np.int64]
Keys = NDArray[np.uint64]

ROUNDS = 6
_ONE = np.uint64(1)
_POWERS_OF_FOUR = 4 ** np.arange(1, 32, dtype=np.int64)


def key_of(*words: str | int) -> np.uint64:
    digest = hashlib.sha256("\n".join(map(str, words)).encode()).digest()
    return np.uint64(int.from_bytes(digest[:8], "big"))


def mixed(values: Keys) -> Keys:
    """``order.mix`` of each value."""
    values = values ^ (values >> np.uint64(30))
    values *= np.uint64(MULTIPLIER_1)
    values ^= values >> np.uint64(27)
    values *= np.uint64(MULTIPLIER_2)
    values ^= values >> np.uint64(31)
    return values


def hashed(numbers: Numbers, key: np.uint64) -> Keys:
    """A key for each number; different numbers get different ones."""
    return mixed(mixed(numbers.astype(np.uint64) + key) ^ key)


def permuted(places: Numbers, sizes: Numbers, keys: Keys) -> Numbers:
    """What stands at ``places[i]`` in the permutation of ``range(sizes[i])`` that ``keys[i]`` chooses.

    As in ``order``, a Feistel network with cycle walking; here each element has a size and a key of its own.
    """
    found = np.empty_like(places)
    pending = np.arange(len(places))
    values, limits = places.astype(np.uint64), sizes.astype(np.uint64)
    bits = (np.searchsorted(_POWERS_OF_FOUR, sizes) + 1).astype(np.uint64)
    while len(pending):
        mask = (_ONE << bits) - _ONE
        left, right = values >> bits, values & mask
        for turn in range(ROUNDS):
            left, right = right, left ^ (mixed((right | np.uint64(turn << 32)) ^ keys) & mask)
        values = (left << bits) | right
        found[pending] = values
        outside = np.flatnonzero(values >= limits)
        pending, values, limits = pending[outside], values[outside], limits[outside]
        bits, keys = bits[outside], keys[outside]
    return found
