"""Takes one batch for each step from a loader, epoch after epoch, and notices loaders that the script reads by itself."""

from __future__ import annotations

import functools
import threading
import weakref
from collections import deque
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager, nullcontext
from itertools import islice
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, IterableDataset

from distroml.errors import DistroMLError
from distroml.runtime.script.inside.injected.hooks.table import MEMORY
from distroml.runtime.script.inside.state import resizes
from distroml.runtime.script.inside.state.capture.randomness import Randomness
from distroml.runtime.script.inside.state.edits import edit
from distroml.runtime.script.inside.state.inventory import discovery
from distroml.runtime.script.inside.state.inventory.epoch_numbers import EpochNumbers
from distroml.runtime.script.inside.state.loaders.batches import Batches, has_persistent_workers
from distroml.runtime.script.inside.state.loaders.tracking import has_own_iter, track, unwrapped
from distroml.runtime.training import torch_compat

_END = object()
_open: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
"""The loader iterators that are in the middle of an epoch, each with the id of the last ``reads_of`` that read it."""
_reader = threading.local()


class Start(NamedTuple):
    """Where a loader's first pass begins."""

    epoch: int = 0
    skipped: int = 0
    """The number of batches to pass over."""
    passes: int = 0
    """The number of earlier passes that the sampler must make, because they advance its generator."""
    may_be_empty: bool = False
    """Whether the loader may have been restored to the end of the pass before."""


class Epochs:
    """An endless, resumable sequence of a loader's batches that calls ``set_epoch`` for each epoch."""

    def __init__(self, loader: Any) -> None:
        self.loader, self.numbers = loader, EpochNumbers(loader)
        self.start: Start | None = Start()
        """Where the next batch comes from, unless it follows the last one."""
        self._iterator: Iterator[Any] | None = None
        self._count = 0
        """The position within the present pass."""
        self._tracked: Batches | None = None
        self._length: int | None = None
        self._skipping: tuple[int, Start] | None = None
        """The tracker's number of the pass whose sampler has skipped, and how."""

    @property
    def has_begun(self) -> bool:
        return self._count > 0

    @property
    def rereading_s(self) -> float:
        return self._tracked.rereading_s if self._tracked else 0.0

    def track(self) -> None:
        """Record the position from now on, for ``state_dict``."""
        self._tracked, self._length = track(self.loader, "training"), length_of(self.loader)
        for part in filter(has_persistent_workers, discovery.find({"": self.loader}, {}).values()):
            self._tracked.keep_passes(part)

    def take(self) -> Any:
        """Return the next batch.

        Raises:
            DistroMLError: an epoch has none.
        """
        with own_reads():
            start, self.start = self.start, None
            return self._next() if start is None else self._first(start)

    def pause(self) -> None:
        """End a loop. Only an unfinished pass stays open, for a loop that goes on with the next step."""
        if self._iterator is not None and self._count == length_of(self.loader):
            self._end_pass()
            self.numbers.end_pass()
        self.loader = None  # so that the script can free it

    def go_on(self, loader: Any) -> None:
        """Begin the loop that follows ``pause``, with a new pass if the script has set another epoch."""
        self.loader = loader
        if self.numbers.scripts is not None:
            self._end_pass()

    def state_dict(self) -> tuple[Any, ...]:
        assert self._tracked is not None
        position = self._tracked.state_dict()
        return self.numbers.state_dict(), self._count, self._skipping, position, self._length

    def load_state_dict(self, state: tuple[Any, ...]) -> None:
        numbers, self._count, self._skipping, position, length = state
        self.start = None
        if resizes.current is not None:
            position |= {"length": length, "place": (self._count, 0)}
            self._skipping = None
        elif (share := edit.share_of_batches(length, self._length)) is not None:
            skipped, self._skipping = int(self._count * share), None
            with own_reads():
                self.numbers.load_state_dict(
                    numbers, lambda: self._go_to(Start(self.numbers.epoch, skipped))
                )
            return

        def replay() -> None:
            assert self._tracked is not None
            self._tracked.resume(position)
            number, start = self._skipping or (-1, Start())
            is_replayed = number >= position["progress"]["first"]
            with _skipping(self.loader, start) if is_replayed else nullcontext():
                self._iterator = iter(self.loader)
            if resizes.current is not None:
                self._count = self._tracked.progress.count

        with own_reads():
            self.numbers.load_state_dict(numbers, replay)

    def _end_pass(self) -> None:
        self._iterator, self.start = None, Start(self.numbers.epoch + 1)

    def _go_to(self, start: Start) -> None:
        # In the middle of an epoch, an unbroken run draws nothing to begin it.
        with Randomness({}).preserved() if start.skipped else nullcontext():
            if (start.skipped or start.passes) and is_indexed(self.loader):
                self._begin(start.epoch, start)
            else:
                self._begin(start.epoch)
                for _ in range(start.skipped):
                    self._next()

    def _first(self, start: Start) -> Any:
        self._go_to(start)
        if start.may_be_empty:
            if (batch := self._fetch()) is not _END:
                return batch
            self._begin(start.epoch if self.numbers.epoch == start.epoch > 0 else None)
        return self._next()

    def _next(self) -> Any:
        if (batch := self._fetch()) is _END and self._count:
            self._begin()
            batch = self._fetch()
        if batch is _END:
            raise DistroMLError(
                f"distroml.steps: the loader of batches= has no batch in epoch {self.numbers.epoch}. Give it a "
                "DataLoader, or something else that can be iterated again."
            )
        return batch

    def _fetch(self) -> Any:
        assert self._iterator is not None
        batch = next(self._iterator, _END)
        self._count += batch is not _END
        return batch

    def _begin(self, epoch: int | None = None, start: Start | None = None) -> None:
        """Begin a pass, by default that of the next epoch. With ``start``, its sampler skips ahead."""
        self.numbers.begin(self.numbers.epoch + 1 if epoch is None else epoch)
        if self._tracked is not None:
            self._tracked.begin()
        with nullcontext() if start is None else _skipping(self.loader, start):
            self._iterator, self._count = iter(self.loader), start.skipped if start else 0
        if start is not None and self._tracked is not None:
            self._skipping = self._tracked.progress.number, start


def length_of(loader: Any) -> int | None:
    """Return the number of batches in an epoch, or None if it is unknown. That of a stream is only an estimate."""
    inner = unwrapped(loader)
    if isinstance(inner, DataLoader) and isinstance(inner.dataset, IterableDataset):
        return None
    try:
        return len(loader)
    except (TypeError, NotImplementedError):
        return None


def is_indexed(loader: Any) -> bool:
    """Return whether the next pass over a loader can skip batches without loading them."""
    return (
        not has_own_iter(loader)
        and not isinstance(loader.dataset, IterableDataset)
        and getattr(loader, torch_compat.LOADER_ITERATOR) is None
    )


@contextmanager
def _skipping(loader: DataLoader[Any], start: Start) -> Iterator[None]:
    """Make the pass that the block begins leave out the indices before ``start``."""
    name = "sampler" if loader.batch_sampler is None else "batch_sampler"
    attributes = vars(loader)
    sampler = attributes[name]
    attributes[name] = _SkippingSampler(loader, sampler, start)
    try:
        yield
    finally:
        attributes[name] = sampler


class _SkippingSampler:
    """A sampler that skips ahead in its first pass. Persistent workers keep it for all passes."""

    def __init__(self, loader: DataLoader[Any], inner: Any, start: Start) -> None:
        self._loader, self._inner, self._start = weakref.ref(loader), inner, start
        self._generator = None if loader.persistent_workers else loader.generator

    def __len__(self) -> int:
        return len(self._inner)

    def __iter__(self) -> Iterator[Any]:
        is_first = getattr(self._loader(), torch_compat.LOADER_ITERATOR, None) is None
        return self._rest() if is_first else iter(self._inner)

    def _rest(self) -> Iterator[Any]:
        for _ in range(self._start.passes):
            deque(self._inner, maxlen=0)
            if self._generator is not None:  # as torch seeds the workers of each pass
                torch.empty((), dtype=torch.int64).random_(generator=self._generator)
        yield from islice(self._inner, self._start.skipped, None)


@functools.cache
def watch_iterators() -> None:
    """Start tracking which loader iterators are in the middle of an epoch."""

    def next_batch(plain: Callable[[Any], Any], iterator: Any) -> Any:
        _open.pop(iterator, None)
        batch = plain(iterator)
        _open[iterator] = getattr(_reader, "id", 0)
        return batch

    MEMORY.steer(torch_compat.LoaderIterator, "__next__", next_batch)


@contextmanager
def own_reads() -> Iterator[None]:
    """Leave the iterators that the block reads out of ``open_iterators``, because a snapshot has their position."""
    before = set(_open)
    try:
        yield
    finally:
        for iterator in set(_open) - before:
            _open.pop(iterator, None)


@contextmanager
def reads_of(owner: object) -> Iterator[None]:
    """Attribute the iterators that the block reads to ``owner``, whose position includes theirs."""
    before = getattr(_reader, "id", 0)
    _reader.id = before or id(owner)
    try:
        yield
    finally:
        _reader.id = before


def open_iterators(but: Container[int] = ()) -> list[Any]:
    """Return the loader iterators that are in the middle of an epoch, except those of ``own_reads``.

    Args:
        but: the ids of iterators, or of their owners, to leave out.
    """
    pairs = list(_open.items())
    return [iterator for iterator, owner in pairs if owner not in but and id(iterator) not in but]
