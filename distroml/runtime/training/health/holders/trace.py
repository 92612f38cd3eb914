"""The **trace**: a fingerprint of the weights that each step used, stored until the ranks next compare their state.

The trace reveals corruption that affected the gradients but has since disappeared, such as a low bit that rounding
removed or a copy that the next gather overwrote. All other holders were still correct at the trace's first difference,
so a replay reproduces their weights exactly.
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
"""Fingerprints by piece and ``entry_name``. A tensor is a fingerprint that is still on its device."""
DEVICE_BYTES_PER_NS = 500
"""The assumed memory bandwidth of a slow GPU. Measuring it would cost a device wait."""


def entry_name(generation: int, step: int) -> str:
    """Return the key of a trace entry.

    It includes the generation, because another generation may have computed the same step from different bits.
    """
    return f"{generation}/{step}"


def step_of(name: str) -> int:
    return int(name.rpartition("/")[2])


class Tracer:
    """Fingerprints the weights of each piece, without a device wait or a collective."""

    def __init__(self) -> None:
        self._pieces: dict[int, _Weights] = {}
        self._device_ns = 0
        self._took_ns: deque[int] = deque(maxlen=TIMED_STEPS)

    @property
    def cost_ns(self) -> int:
        return int(statistics.median(self._took_ns or [0])) + self._device_ns

    def follow(self, weights: Mapping[int, Sequence[Tensor]]) -> None:
        """Set the weights to trace from now on, by piece."""
        known = self._pieces
        self._pieces = {
            piece: known[piece]
            if piece in known and known[piece].has(tensors)
            else _Weights(tensors)
            for piece, tensors in weights.items()
        }
        self._device_ns = (
            sum(traced.device_bytes for traced in self._pieces.values()) // DEVICE_BYTES_PER_NS
        )

    def take(self) -> dict[int, int | Tensor]:
        began_ns = time.perf_counter_ns()
        by_piece = {piece: traced.fingerprint() for piece, traced in self._pieces.items()}
        self._took_ns.append(time.perf_counter_ns() - began_ns)
        return by_piece


class _Weights:
    """The traced weights of one piece. Views of small tensors are cached, since creating them is the main cost."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._given = list(tensors)
        self._tensors = [tensor for tensor in tensors if is_storable(tensor) and tensor.numel()]
        self.device_bytes = sum(tensor.nbytes for tensor in self._tensors if not tensor.is_cpu)
        self._addresses: list[int] = []
        self._words: list[NDArray[np.int64]] = []
        self._others: list[Tensor] = []

    def has(self, tensors: Sequence[Tensor]) -> bool:
        return list(map(id, tensors)) == list(map(id, self._given))

    def fingerprint(self) -> int | Tensor:
        if (addresses := list(map(Tensor.data_ptr, self._tensors))) != self._addresses:
            views = [(tensor, words_of(tensor)) for tensor in self._tensors]
            self._addresses = addresses
            self._words = [words for _, words in views if words is not None]
            self._others = [tensor for tensor, words in views if words is None]
        total = sum(map(int, map(np.add.reduce, self._words)))
        if not self._others:
            return wrapped(total)
        values = [fingerprint(tensor) for tensor in self._others]
        total = wrapped(total + sum(int(value) for value in values if value.is_cpu))
        on_device = [value for value in values if not value.is_cpu]
        return torch.stack(on_device).sum() + total if on_device else total
