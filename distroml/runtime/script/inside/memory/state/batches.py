"""Takes one batch for each step from a loader, epoch after epoch, and notices loaders that the script reads by itself."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from distroml.errors import DistroMLError
from distroml.runtime.script.inside.injected.imports import wrap
from distroml.runtime.script.inside.shared.loaders.batches import Batches
from distroml.runtime.script.inside.shared.loaders.tracking import track
from distroml.runtime.script.inside.shared.snapshots.loaders import parts_of
from distroml.runtime.training import torch_compat

_END = object()
_open: weakref.WeakSet[Any] = weakref.WeakSet()


class Epochs:
    """An endless, resumable sequence of a loader's batches that calls ``set_epoch`` for each epoch."""

    def __init__(self, loader: Any) -> None:
        self.loader, self._epoch = loader, 0
        self._iterator: Iterator[Any] | None = None
        self._tracked: Batches | None = None

    def track(self) -> None:
        """Record the position from now on, for ``state_dict``."""
        self._tracked = track(self.loader, "training")

    def take(self) -> Any:
        """Return the next batch.

        Raises:
            DistroMLError: an epoch has none.
        """
        with own_reads():
            return self._next()

    def state_dict(self) -> tuple[int, Any]:
        assert self._tracked is not None
        return self._epoch, self._tracked.state_dict()

    def load_state_dict(self, state: tuple[int, Any]) -> None:
        assert self._tracked is not None
        self._epoch, position = state
        with own_reads():
            self._set_epoch()
            self._tracked.resume(position)
            self._iterator = iter(self.loader)

    def _next(self) -> Any:
        if self._iterator is not None:
            if (batch := next(self._iterator, _END)) is not _END:
                return batch
            self._epoch += 1
        self._set_epoch()
        if self._tracked is not None:
            self._tracked.begin()
        self._iterator = iter(self.loader)
        if (batch := next(self._iterator, _END)) is _END:
            raise DistroMLError(
                f"distroml.steps: the loader of batches= has no batch in epoch {self._epoch}. Give it a DataLoader, or "
                "something else that can be iterated again."
            )
        return batch

    def _set_epoch(self) -> None:
        for part in parts_of(self.loader):
            if hasattr(part, "set_epoch"):
                part.set_epoch(self._epoch)


@functools.cache
def watch_iterators() -> None:
    """Start tracking which loader iterators are in the middle of an epoch."""

    def next_batch(plain: Callable[[Any], Any], iterator: Any) -> Any:
        _open.discard(iterator)
        batch = plain(iterator)
        _open.add(iterator)
        return batch

    wrap(torch_compat.LoaderIterator, "__next__", next_batch)


@contextmanager
def own_reads() -> Iterator[None]:
    """Leave the iterators that the block reads out of ``open_iterators``, because a snapshot has their position."""
    before = set(_open)
    try:
        yield
    finally:
        _open.intersection_update(before)


def open_iterators() -> list[Any]:
    """Return the loader iterators that are in the middle of an epoch, except those of ``own_reads``."""
    return list(_open)
