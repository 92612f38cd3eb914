"""Notices that training takes the same order from a shuffling ``DistributedSampler`` again.

Most samplers for validation also shuffle, and never get an epoch. So a repeated order counts only while the steps use it up.
"""

from __future__ import annotations

import weakref

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

USING_STEPS = 3
"""The number of steps in a row that must take indices of a repeated order."""
PASSES, PASSES_WITH_EPOCH = 2, 4
"""The passes in one order that make a finding. A script that does call ``set_epoch`` may have several loops in an epoch."""


class _History:
    """The passes over one sampler."""

    def __init__(self, order: object) -> None:
        self.order = order
        self.is_varied = self.has_epoch = False
        self.passes = 0
        """The number of earlier passes with steps."""
        self.indices: Any = iter(())
        self.left = self.size = self.began_at = self.using = 0
        self.line = ""


class Orders:
    """The samplers of one process."""

    def __init__(self) -> None:
        self._histories: weakref.WeakKeyDictionary[Any, _History] = weakref.WeakKeyDictionary()
        self._with_epoch: weakref.WeakSet[Any] = weakref.WeakSet()
        self.repeating: list[_History] = []
        """The samplers whose present pass repeats an order. ``stepped`` need not be called without one."""

    def note_epoch(self, sampler: Any) -> None:
        self._with_epoch.add(sampler)

    def note_pass(self, sampler: Any, indices: Any, step: int, line: str) -> None:
        """Note the beginning of a pass after ``step``, which takes its ``indices`` from the iterator of a list."""
        order = sampler.seed, sampler.epoch, sampler.total_size
        history = self._histories.setdefault(sampler, _History(order))
        history.is_varied |= order != history.order
        was_used = history.indices.__length_hint__() < history.size
        history.passes += was_used and step - history.began_at >= USING_STEPS
        history.has_epoch, history.line = sampler in self._with_epoch, line
        history.indices = iter(()) if history.is_varied else indices
        history.left = history.size = history.indices.__length_hint__()
        history.began_at, history.using = step, 0
        self.repeating = [other for other in self.repeating if other is not history]
        if history.size and history.passes + 1 >= (
            PASSES_WITH_EPOCH if history.has_epoch else PASSES
        ):
            self.repeating.append(history)

    def stepped(self) -> list[object] | None:
        """Note a step, and return the fields of a ``SameOrder`` if it completes a finding."""
        for history in self.repeating:
            left, history.left = history.left, history.indices.__length_hint__()
            history.using = history.using + 1 if history.left < left else 0
            if history.using >= USING_STEPS:
                return [history.began_at + 1, history.has_epoch, history.line]
        self.repeating = [history for history in self.repeating if history.left]
        return None
