"""Gathers the next FSDP unit while the current one computes.

The next unit is predicted from the order in the previous pass. A wrong guess costs one gather and changes no result.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

import torch

from distroml.runtime.training.strategies.sharding.calls import in_backward


class Prefetchable(Protocol):
    """An FSDP unit that can be gathered ahead of its use."""

    def prefetch(self) -> None: ...

    def drop_prefetched(self) -> None: ...


_Use = tuple[Prefetchable, bool, bool] | None
"""One use of a unit: (unit, in backward pass, gradients enabled). None marks the start of a step."""


class Prefetcher:
    """Learns the order in which units are used, and gathers at most one unit ahead."""

    def __init__(self) -> None:
        self.expected: Prefetchable | None = None
        self._successors: dict[_Use, Prefetchable] = {}
        self._last: _Use = None
        self._is_active = self._fetches = False

    @contextmanager
    def active(self, *, fetches: bool) -> Iterator[None]:
        """Record the order in which FSDP units are used inside the block, and prefetch them if ``fetches`` is set."""
        self._is_active, self._fetches = True, fetches
        try:
            self._move_to(None)
            yield
        finally:
            self._is_active, self.expected = False, None

    def note_use(self, unit: Prefetchable) -> None:
        """Record that ``unit`` is about to compute, and prefetch the unit that followed it last time."""
        if self._is_active:
            self._successors[self._last] = unit
            self._move_to((unit, in_backward(), torch.is_grad_enabled()))

    def _move_to(self, use: _Use) -> None:
        before, self._last = self.expected, use
        self.expected = self._successors.get(use) if self._fetches else None
        if before is not None and before is not self.expected:
            before.drop_prefetched()
        if self.expected is not None:
            self.expected.prefetch()
