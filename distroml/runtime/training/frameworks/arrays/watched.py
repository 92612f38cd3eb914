"""Detects datasets whose samples depend on earlier reads, which a replacement worker has not made.

As for PyTorch, generators that a dataset can reach are seeded by the position in the run. Any other state that reading
advances causes a warning, even if the samples are still the same. Caches are exempt: unlike a counter, a cache does not
change when the same samples are read again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from itertools import chain
from numbers import Real
from typing import Any

from distroml.runtime.training.batches.collated import Collate, CollatedDataset
from distroml.runtime.training.batches.indexed import as_dataset
from distroml.runtime.training.batches.sample_order import Indices
from distroml.runtime.training.frameworks.arrays.data import are_same, as_numpy
from distroml.runtime.training.frameworks.arrays.kept import (
    Kept,
    Path,
    Place,
    Places,
    changed,
    is_within,
)
from distroml.runtime.training.state import guesses
from distroml.runtime.training.state.values.seeding import seed_build

MAX_READ_AGAIN = 64
"""The maximum number of recent batches that are read again to find the one that changed a variable."""
_GOES_ON = "Training goes on, but a recovery may change its result."


class Watch:
    """Monitors an indexed dataset for state that reading advances and a recovery would lose.

    Args:
        kept: finds the Python variables to monitor.
        data: the user's dataset.
        read_first: returns a batch of the first samples.
    """

    def __init__(self, kept: Kept, seed: int, data: object, read_first: Callable[[], Any]) -> None:
        self._kept, self._seed, self._data, self._read_first = kept, seed, data, read_first
        self.recent: deque[Callable[[], object]] = deque(maxlen=MAX_READ_AGAIN)
        """Callbacks that repeat the reads since the last check."""
        self._harmless: set[Path] = set()
        self._watched: Places = {}
        self._advancing: set[Path] = set()
        """The variables that each read advances. What the checks' own reads do to them is undone."""

    def begin(self) -> None:
        """Start monitoring, and warn if samples depend on earlier reads. The caller must reseed the generators
        afterwards.
        """
        self._kept.seed_generators(before := self._places())
        self._seeded(self._read_first)  # it may fill a cache, or make a generator
        self._kept.seed_generators(self._places())
        self._first = deepcopy(as_numpy(self._seeded(self._read_first)))  # it may be a buffer
        self._check_again([self._check_first])
        self._undo_reads(before)

    @contextmanager
    def computing(self) -> Iterator[None]:
        """Wrap a step or evaluation, then check for changes. Generators must be reseeded before their next use."""
        yield
        recent = list(self.recent)
        if paths := [
            path for path, place in self._watched.items() if self._kept.is_replaced(place)
        ]:
            # Each is tried once, or a cache would have all samples read three times.
            self._harmless.update(map(_whole, paths))
            before = self._places()
            self._seeded(self._check_first)
            for read in recent:
                self._seeded(read)
            self._check_again([self._check_first, *recent])
            self._undo_reads(before)
        self.recent.clear()

    def check_unseeded(self, read: Callable[[], object]) -> None:
        """Warn if a registered dataset's transform changes any state, since its generators are not seeded."""
        read()
        before = self._places()
        read()
        for path in changed(before, self._places()):
            guesses.unsure(
                before[path].name,
                f"The dataset's transform changes {before[path].name}, which a recovery would not bring back.",
                _GOES_ON,
                "Draw with numpy.random, or make a generator of the transform's arguments (sample, seed, epoch, id).",
            )

    def _check_again(self, reads: list[Callable[[], object]]) -> None:
        """Repeat ``reads``, which have just run, and warn about variables that change again."""
        before = self._places()
        for read in reads:
            self._seeded(read)
        after = self._places()
        for path in changed(before, after):
            self._warn(path, before[path])
        self._watched = {
            at: place for at, place in after.items() if not is_within(at, self._harmless)
        }

    def _check_first(self) -> None:
        if not are_same(self._first, as_numpy(self._read_first())):
            guesses.unsure(
                "first samples",
                "The first samples differ each time they are read.",
                _GOES_ON,
                "Draw with numpy.random, also to make a key or a seed, and keep no key or counter from one sample or epoch to the next.",
            )

    def _warn(self, path: Path, place: Place) -> None:
        self._advancing.add(path)
        self._harmless.add(_whole(path))  # it needs no further checks
        guesses.unsure(
            place.name.partition("[")[0],
            f"Reading samples advances {place.name}, which a recovery would not bring back.",
            _GOES_ON,
            "If samples depend on it, draw with numpy.random instead, or with a generator that build_dataset makes. A stream is "
            "told its epoch by set_epoch(epoch).",
        )

    def _undo_reads(self, before: Places) -> None:
        for path in self._advancing & before.keys():
            before[path].restore(path)

    def _seeded(self, read: Callable[[], Any]) -> Any:
        seed_build(self._seed, "data")
        return read()

    def _places(self) -> Places:
        return self._kept.places({"dataset": self._data})


class StreamWatch(Watch):
    """Monitors a stream for state that outlasts an epoch. A recovery rereads the current epoch from its start."""

    @contextmanager
    def computing(self) -> Iterator[None]:
        """Wrap a step or evaluation, and stop watching variables that the graph's callbacks change in it."""
        before = [(path, place, place.read()) for path, place in self._watched.items()]
        try:
            yield
        finally:
            self._harmless.update(
                path for path, place, value in before if repr(place.read()) != repr(value)
            )

    def begin(self) -> None:
        super().begin()
        self._watched = {
            path: place
            for path, place in self._watched.items()
            if _whole(path) == path and path[-1] not in (len, vars) and _counts(path, place)
        }

    def end_epoch(self) -> Iterator[Any]:
        """Return an empty iterator that runs the end-of-epoch check when it is consumed."""
        before = self._places()
        self._seeded(self._check_first)
        for path in changed(self._watched, self._places(), self._harmless):
            self._warn(path, self._watched[path])
        self._undo_reads(before)
        yield from ()


class WatchedSamples(CollatedDataset):
    """A dataset wrapper that reports reads to a ``Watch``. It keeps the dataset's name, which keys the order."""

    def __init__(self, samples: Any, collate: Collate, watch: Watch) -> None:
        super().__init__(samples, collate)
        # Health checks do not search a Watch, so its record of reads does not count as a change of the dataset.
        self._read, self._watch = as_dataset(samples, collate).batch, watch

    def batch(self, indices: Indices) -> Any:
        self._watch.recent.append(partial(self._read, indices.copy()))
        return self._read(indices)


class WatchedStream:
    """A stream wrapper that notifies a ``StreamWatch`` at the end of each epoch."""

    def __init__(self, stream: Iterable[Any], watch: StreamWatch) -> None:
        self.stream, self._end = stream, watch.end_epoch

    def set_epoch(self, epoch: int) -> None:
        set_epoch(self.stream, epoch)

    def __iter__(self) -> Iterator[Any]:
        return chain(iter(self.stream), self._end())


class WatchedIterator(WatchedStream):
    """A ``WatchedStream`` that is itself an iterator, so the runtime rebuilds it for each epoch."""

    def __iter__(self) -> Iterator[Any]:
        self._rest = super().__iter__()
        return self

    def __next__(self) -> Any:
        return next(self._rest)


def set_epoch(stream: object, epoch: int) -> None:
    if callable(method := getattr(stream, "set_epoch", None)):
        method(epoch)


def _counts(path: Path, place: Place) -> bool:
    return path[-1] is next or (isinstance(place.value, Real) and not isinstance(place.value, bool))


def _whole(path: Path) -> Path:
    """Truncate a path at its outermost integer-indexed collection, such as a per-sample cache, if it has one."""
    for end, key in enumerate(path):
        if isinstance(key, tuple) and isinstance(key[1], int):
            return path[:end]
    return path
