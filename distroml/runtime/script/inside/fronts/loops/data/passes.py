"""Tracks each pass over a ``DataLoader``, because any of them may turn out to feed a marked loop."""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from distroml.runtime.script.inside.groups.detachable.link import link
from distroml.runtime.script.inside.state.capture import pickling
from distroml.runtime.script.inside.state.loaders import tracking
from distroml.runtime.script.inside.state.loaders.batches import Batches, Proxy

MAX_DRY_BATCHES = 2
"""The number of batches after which a pass ends in a discarded step, unless a marked loop reads it."""
reader = threading.local()
"""Its ``read`` is set while this thread fetches an item of a marked loop, and returns the next batch of a ``Pass``."""


class Pass(Proxy):
    """The iterator of one pass over a loader, which a restart can move to another position."""

    def __init__(self, tracker: Batches) -> None:
        tracker.begin()
        super().__init__(tracker.iterate())
        self.tracker, self.count = tracker, 0
        self.opening = pickling.dumps(tracker.state_dict())
        """The tracker's state before the first batch."""
        self.is_claimed = False
        """Whether a marked loop has read it."""
        self._loader = tracker.loader()  # the tracker's own reference is weak
        self._instead: Iterator[Any] | None = None

    def __next__(self) -> Any:
        read: Callable[[Pass], Any] | None = getattr(reader, "read", None)
        if read is not None:
            return read(self)
        if link.is_in_dry_step and self.count >= MAX_DRY_BATCHES and not self.is_claimed:
            raise StopIteration  # an evaluation whose result is discarded
        return self.take()

    def take(self) -> Any:
        """Return the next batch."""
        batch = next(self._inner if self._instead is None else self._instead)
        self.count += 1
        return batch

    def continue_with(self, batches: Iterator[Any], inner: Any = None) -> None:
        """Yield ``batches`` from now on. If they come from another ``inner`` iterator, let go of the present one."""
        self._instead, self._inner = batches, self._inner if inner is None else inner


_trackers: dict[int, Batches] = {}
_expects_batches = False


def watch_early() -> None:
    """Track passes before any marked loop has begun, since the script is about to use ``distroml.batches``."""
    global _expects_batches
    _expects_batches = True
    if tracking.begins_pass is None:
        watch()


def watch(is_needed: Callable[[], bool] = lambda: True) -> None:
    """Track the passes that this thread begins, until a front that tracks its own loaders stops that."""
    owner = os.getpid(), threading.get_ident()

    def begin(loader: Any) -> Pass | None:
        if (os.getpid(), threading.get_ident()) != owner or not (_expects_batches or is_needed()):
            return None
        if tracking.why_not_trackable(loader):
            return None
        if id(loader) not in _trackers:
            weakref.finalize(loader, _trackers.pop, id(loader)).atexit = False
            _trackers[id(loader)] = tracking.track(loader, "training")
        return Pass(_trackers[id(loader)])

    tracking.intercept(begin)
