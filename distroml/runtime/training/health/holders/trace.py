"""The **trace**: a fingerprint of the weights that each step computed with, kept until the next comparison.

It shows a difference that is gone by then, having spoiled gradients: a lowest bit that rounding has removed, or a copy that the
next gather has overwritten. And up to its first difference all other holders were sound, so a replay gives exactly their bits.
"""

from __future__ import annotations

import statistics
import time
from collections import deque
from collections.abc import Mapping, Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from distroml.runtime.training.health.fingerprint import fingerprint, words_of, wrapped
from distroml.runtime.training.health.holders.pace import TIMED_STEPS
from distroml.runtime.training.state.values.tensor_bytes import is_storable

Traced = dict[int, dict[str, int | Tensor]]
"""By piece and ``entry_name``. A tensor is a fingerprint that is still on its device."""
DEVICE_BYTES_PER_NS = 500
"""How fast a slow GPU reads its memory. Timing that would cost a wait."""


def entry_name(generation: int, step: int) -> str:
    """Only those of one generation compare: another may have computed the step from other bits."""
    return f"{generation}/{step}"


def step_of(name: str) -> int:
    return int(name.rpartition("/")[2])


class Tracer:
    """Takes the fingerprints, without a wait or another rank."""

    def __init__(self) -> None:
        self._pieces: dict[int, _Weights] = {}
        self._device_ns = 0
        self._took_ns: deque[int] = deque(maxlen=TIMED_STEPS)

    @property
    def cost_ns(self) -> int:
        return int(statistics.median(self._took_ns or [0])) + self._device_ns

    def follow(self, weights: Mapping[int, Sequence[Tensor]]) -> None:
        """Trace these from now on, by piece."""
        known = self._pieces
        self._pieces = {
            piece: known[piece] if piece in known and known[piece].has(some) else _Weights(some)
            for piece, some in weights.items()
        }
        self._device_ns = (
            sum(one.device_bytes for one in self._pieces.values()) // DEVICE_BYTES_PER_NS
        )

    def take(self) -> dict[int, int | Tensor]:
        began_ns = time.perf_counter_ns()
        found = {piece: one.fingerprint() for piece, one in self._pieces.items()}
        self._took_ns.append(time.perf_counter_ns() - began_ns)
        return found


class _Weights:
    """Those of one piece. Views of the small ones are kept, since making them takes longer than reading them."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._given = list(tensors)
        self._tensors = [one for one in tensors if is_storable(one) and one.numel()]
        self.device_bytes = sum(one.nbytes for one in self._tensors if not one.is_cpu)
        self._addresses: list[int] = []
        self._words: list[NDArray[np.int64]] = []
        self._others: list[Tensor] = []

    def has(self, tensors: Sequence[Tensor]) -> bool:
        return list(map(id, tensors)) == list(map(id, self._given))

    def fingerprint(self) -> int | Tensor:
        if (addresses := list(map(Tensor.data_ptr, self._tensors))) != self._addresses:
            views = [(one, words_of(one)) for one in self._tensors]
            self._addresses = addresses
            self._words = [words for _, words in views if words is not None]
            self._others = [one for one, words in views if words is None]
        total = sum(map(int, map(np.add.reduce, self._words)))
        if not self._others:
            return wrapped(total)
        found = [fingerprint(one) for one in self._others]
        total = wrapped(total + sum(int(one) for one in found if one.is_cpu))
        apart = [one for one in found if not one.is_cpu]
        return torch.stack(apart).sum() + total if apart else total
