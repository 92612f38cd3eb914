"""Vectorized keyed permutations. They use only integer arithmetic, so all machines and numpy versions agree."""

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
    """Apply the 64-bit finalizer ``permutation.mix`` to each value."""
    values = values ^ (values >> np.uint64(30))
    values *= np.uint64(MULTIPLIER_1)
    values ^= values >> np.uint64(27)
    values *= np.uint64(MULTIPLIER_2)
    values ^= values >> np.uint64(31)
    return values


def hashed(numbers: Numbers, key: np.uint64) -> Keys:
    """Return a keyed 64-bit hash of each number. Distinct numbers never collide."""
    return mixed(mixed(numbers.astype(np.uint64) + key) ^ key)


def permuted(places: Numbers, sizes: Numbers, keys: Keys) -> Numbers:
    """Return, for each i, element ``places[i]`` of the permutation of ``range(sizes[i])`` keyed by ``keys[i]``.

    Like ``permutation.sample_at``, this uses a Feistel network with cycle walking.
    """
    result = np.empty_like(places)
    pending = np.arange(len(places))
    values, limits = places.astype(np.uint64), sizes.astype(np.uint64)
    bits = (np.searchsorted(_POWERS_OF_FOUR, sizes) + 1).astype(np.uint64)
    while len(pending):
        mask = (_ONE << bits) - _ONE
        left, right = values >> bits, values & mask
        for turn in range(ROUNDS):
            left, right = right, left ^ (mixed((right | np.uint64(turn << 32)) ^ keys) & mask)
        values = (left << bits) | right
        result[pending] = values
        outside = np.flatnonzero(values >= limits)
        pending, values, limits = pending[outside], values[outside], limits[outside]
        bits, keys = bits[outside], keys[outside]
    return result
