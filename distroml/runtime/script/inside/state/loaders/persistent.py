"""Tracking of loaders that carry state between passes, in persistent workers or a custom ``__iter__``.

Evaluation loaders may do that. Any other loader that is not mid-epoch takes its seeds from generators that a newcomer
receives anyway.
"""

from __future__ import annotations

import functools
import itertools
import weakref
from collections.abc import Callable, Container
from typing import Any

from torch.utils.data import DataLoader

from distroml.runtime.script.inside.injected.hooks.table import MEMORY
from distroml.runtime.script.inside.state import resizes
from distroml.runtime.script.inside.state.capture.randomness import Randomness
from distroml.runtime.script.inside.state.loaders.batches import Batches, has_persistent_workers
from distroml.runtime.script.inside.state.loaders.tracking import (
    has_own_iter,
    keeps_iterator,
    track,
    unwrapped,
    why_not_trackable,
)

_made: weakref.WeakValueDictionary[int, DataLoader[Any]] = weakref.WeakValueDictionary()


@functools.cache
def install() -> None:
    """Number stateful loaders in order of creation, which identifies them consistently in every process."""

    numbers = itertools.count()

    def note(check: Callable[[Any], None], loader: Any) -> None:
        if _keeps_state(loader) and not any(known is loader for known in list(_made.values())):
            _made[next(numbers)] = loader
        check(loader)

    # Every loader's constructor ends with this call, including TorchData's, which skips ``DataLoader.__init__``.
    MEMORY.steer(DataLoader, "check_worker_number_rationality", note)


class PersistentLoaders:
    """A tracker for the stateful loaders that exist when training starts or that the framework adds."""

    def __init__(self) -> None:
        self._batches: dict[str, Batches] = {}
        self._saved: dict[str, Any] = {}
        """The positions of the lost process's loaders that this process has not created yet."""
        for number, loader in list(_made.items()):
            self.add(loader, f"made {number}")

    def add(self, loader: Any, key: str) -> None:
        """Track a loader from its next pass on, if it carries state between passes.

        If a position was loaded for ``key``, it is restored now, which may raise ``NotRepeatable``.
        """
        inner = unwrapped(loader)
        is_known = any(batches.loader() is inner for batches in self._batches.values())
        if not is_known and _keeps_state(inner) and not why_not_trackable(inner):
            self._batches[key] = track(inner, "evaluation")
            if self._batches[key].progress.number < 0:  # else a pass may be under way
                self._batches[key].begin()
            self._restore()

    def state_dict(self, but: Container[Batches]) -> dict[str, Any]:
        """Return the positions of the loaders that have been used, except those in ``but``."""
        positions = dict(self._saved)
        for key, batches in self._batches.items():
            if batches.progress.number >= 0 and batches.loader() is not None and batches not in but:
                if not batches.progress.is_due:  # so that a replay leaves out the pass that is over
                    batches.begin()
                positions[key] = batches.state_dict()
        return positions

    def kept_iterators(self) -> set[int]:
        """Return the ids of what the loaders hold, such as an iterator that lasts from pass to pass."""
        loaders = (batches.loader() for batches in self._batches.values())
        return {
            id(held) for loader in loaders if loader is not None for held in vars(loader).values()
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        # Other ranks have other parts of the data, so their loaders begin anew.
        self._saved = {} if resizes.current else dict(state)
        self._restore()

    def _restore(self) -> None:
        for key in sorted(self._saved.keys() & self._batches.keys()):
            with Randomness({}).preserved():
                self._batches[key].restore(self._saved.pop(key))


def _keeps_state(loader: object) -> bool:
    return has_persistent_workers(loader) or (has_own_iter(loader) and not keeps_iterator(loader))
