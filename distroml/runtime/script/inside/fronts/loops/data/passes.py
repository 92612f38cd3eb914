"""Tracks each pass over a ``DataLoader``, because any of them may turn out to feed a marked loop."""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from distroml.runtime.script.inside.groups.detachable.link import link
from distroml.runtime.script.inside.state.capture import pickling
from distroml.runtime.script.inside.state.inventory.batches import own_reads, reads_of
from distroml.runtime.script.inside.state.loaders import tracking
from distroml.runtime.script.inside.state.loaders.batches import Batches, Proxy

MAX_DRY_BATCHES = 2
"""The number of batches after which a pass ends in a discarded step, unless a marked loop reads it."""
reader = threading.local()
"""Its ``read`` is set while this thread fetches an item of a marked loop, and returns the next batch of a ``Pass``."""


class Pass(Proxy):
    """The iterator of one pass over a loader, which a restart can move to another position."""

    def __init__(self, tracker: Batches) -> None:
        super().__init__(iter(()))
        self.tracker, self.count, self.has_ended = tracker, 0, False
        self.opening = b""
        """The tracker's state before the first batch."""
        self.is_claimed = False
        """Whether a marked loop has read it."""
        self.is_held = False
        """Whether a snapshot has found it in a variable."""
        self._loader = tracker.loader()  # the tracker's own reference is weak
        self._instead: Iterator[Any] | None = None

    @property
    def is_current(self) -> bool:
        """Whether the tracker has this pass's position, since no later one has begun."""
        return _current.get(id(self.tracker)) is self

    def __next__(self) -> Any:
        read: Callable[[Pass], Any] | None = getattr(reader, "read", None)
        if read is not None:
            return read(self)
        is_evaluation = not (self.is_claimed or self.is_held)
        if link.is_in_dry_step and self.count >= MAX_DRY_BATCHES and is_evaluation:
            raise StopIteration  # its result is discarded
        with reads_of(self):
            return self.take()

    def open(self) -> None:
        """Begin the pass."""
        self.tracker.begin()
        self._go_on(self.tracker.iterate(), 0)
        self.opening = pickling.dumps(self.tracker.state_dict())

    def move_to(self, position: dict[str, Any]) -> None:
        """Go on from a state of the tracker."""
        with own_reads():
            self._go_on(self.tracker.continued(position)[0], self.tracker.progress.count)
        self.opening = pickling.dumps(position)

    def end(self) -> None:
        """Yield no more batches."""
        self._instead, self.has_ended = iter(()), True

    def take(self) -> Any:
        """Return the next batch."""
        try:
            batch = next(self._inner if self._instead is None else self._instead)
        except StopIteration:
            self.has_ended = True
            raise
        self.count += 1
        return batch

    def continue_with(self, batches: Iterator[Any], inner: Any = None) -> None:
        """Yield ``batches`` from now on. If they come from another ``inner`` iterator, let go of the present one."""
        self._instead, self._inner = batches, self._inner if inner is None else inner
        self.has_ended = False

    def _go_on(self, inner: Iterator[Any], count: int) -> None:
        self._inner, self._instead, self.count, self.has_ended = inner, None, count, False
        _current[id(self.tracker)] = self


_current: weakref.WeakValueDictionary[int, Pass] = weakref.WeakValueDictionary()
"""The latest pass of each tracker, by the tracker's id."""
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
        if (current := unopened(loader)) is not None:
            current.open()
        return current

    tracking.intercept(begin)


def held_trackers() -> list[Batches]:
    """Return the trackers of the unfinished passes that snapshots have found in variables."""
    held = (current for current in list(_current.values()) if current.is_held)
    return [current.tracker for current in held if not current.has_ended]


def kept_by_loaders() -> list[tuple[object, str, Pass]]:
    """Return each loader that has its current pass in an attribute, with that attribute's name and the pass."""
    return [
        (current.tracker.loader(), name, current)
        for current in list(_current.values())
        for name, value in vars(current.tracker.loader()).items()
        if value is current
    ]


def unopened(loader: Any) -> Pass | None:
    """Return a pass that has yet to be opened or moved, or None if the loader cannot be tracked."""
    if tracking.why_not_trackable(loader):
        return None
    if id(loader) not in _trackers:
        weakref.finalize(loader, _trackers.pop, id(loader)).atexit = False
        _trackers[id(loader)] = tracking.track(loader, "training")
    return Pass(_trackers[id(loader)])
