"""The mock model, a single integer. Each step depends on the one before it, but not on the number of ranks."""

from __future__ import annotations

import zlib

SAMPLES = 12


def gradient(weight: int, step: int, rank: int = 0, world: int = 1) -> int:
    """Return the sum over the samples that belong to a rank."""
    samples = range(rank, SAMPLES, world)
    return sum(zlib.crc32(f"{weight}/{step}/{sample}".encode()) % 1000 for sample in samples)


def undisturbed(steps: int) -> int:
    """Return the weight after this many steps."""
    weight = 0
    for step in range(1, steps + 1):
        weight -= gradient(weight, step)
    return weight
