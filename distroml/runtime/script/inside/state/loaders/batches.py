"""The base class for tracking a loader: its passes are recorded, and replayed in a replacement process."""

from __future__ import annotations

import dataclasses
import multiprocessing
import os
import time
import weakref
import zlib
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from fractions import Fraction
from typing import Any, Self

from distroml.common.host.process_tree import stat_of
from distroml.model.layout.obstacles import NoSnapshot, NotResumed, Obstacle, Obstructed
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.state import resizes
from distroml.runtime.script.inside.state.loaders import witness
from distroml.runtime.script.inside.state.loaders.inputs import KEPT_ITERATOR, Inputs, roots_of
from distroml.runtime.script.inside.state.loaders.record import (
    BEGIN,
    FACTS,
    FORKED,
    ITER,
    Moments,
    Record,
)
from distroml.runtime.script.inside.state.loaders.values import (
    GeneratorState,
    Values,
    without_unused_generators,
)
from distroml.runtime.script.inside.state.resizes import Resize, shares
from distroml.runtime.script.inside.state.resizes.samples import Trail, extent_of
from distroml.runtime.script.inside.state.resizes.shares import Extent
from distroml.runtime.training.state.values.variables.search import spelled

MAX_REPLAY_S = 1800.0
"""The longest acceptable time for replaying a loader, well within a replacement process's time to catch up."""
MEASURE_EVERY_S = 10.0
_COMMON_ORDERS = ("BatchSamplerShard", "IterableDatasetShard")
"""Accelerate's classes that give each rank its part of an order which all ranks draw alike."""


class NotRepeatable(Obstructed):
    """A new process cannot bring its loader to the position of the lost one."""


@dataclasses.dataclass
class Progress:
    """The position of a loader. Passes are numbered from 0."""

    number: int = -1
    """The number of the latest pass that has started."""
    first: int = 0
    """The pass with which a replay begins."""
    count: int = 0
    """The number of batches fetched in the latest pass."""
    checksum: int = 0
    has_ended: bool = False
    is_due: bool = False
    """Whether an epoch has started but ``iter(loader)`` has not been called yet."""
    loading_s: float = 0.0
    """The time spent on loading the batches that a replay would have to load again."""
    gap: Obstacle | None = None
    """The reason why the loader's recorded inputs are too incomplete for a replay, or None."""


class Batches(ABC):
    """A tracker of one loader's position, which can restore that position in another process.

    Args:
        name: identifies the loader in messages.
        iterate: the loader's original ``__iter__``.
    """

    _has_own_variables = False
    """Whether to track the loader's own attributes, in addition to those of its dataset, sampler and collator."""

    def __init__(self, loader: Any, name: str, iterate: Callable[[Any], Iterator[Any]]) -> None:
        self.loader: Callable[[], Any] = weakref.ref(loader)
        self.name, self._iterate = name, iterate
        self.index = 0
        """Which of several loaders with that name it is."""
        self.ahead = 0
        """The maximum number of batches that the framework has prefetched at a step boundary."""
        self.prefetched = 0
        """The number of fetched batches that are known to wait for the next step, while a pass is under way."""
        self._workers: int = vars(loader).get("num_workers") or 0
        self._is_persistent = has_persistent_workers(loader)
        self._wrapped: weakref.WeakValueDictionary[int, object] = weakref.WeakValueDictionary()
        self._inputs = Inputs(roots_of(loader, with_attributes=self._has_own_variables))
        self._total = 0
        self._skipped = 0
        """The number of batches that the pass which is being opened leaves out."""
        self.progress, self._record = Progress(), Record()
        self._replayed: Values = {}
        """The RNG states and variables that the loader would have after replaying everything recorded so far."""
        self._instead: Callable[[], Iterator[Any]] | None = None
        """A replacement for a replacement process's next ``iter(loader)``."""
        self._pids: set[int] = set()
        self._measured_at_s, self._workers_s = time.monotonic(), 0.0
        self.trail = _trail_of(self) if resizes.is_possible() else None
        """The samples of its latest batches, if another number of ranks may have to find them again."""
        weakref.finalize(loader, log.at_risk, f"loader {id(self)}", None).atexit = False
        self._search(for_generators=True)

    @property
    def rereading_s(self) -> float:
        """An estimate of how long ``restore`` would load batches to reach the present position."""
        return self.progress.loading_s

    @property
    def position(self) -> tuple[int, int]:
        """The number of the latest pass, and how many of its batches have reached a step."""
        progress = self.progress
        held = 0 if progress.has_ended else self.prefetched
        return progress.number, max(0, progress.count - held)

    def samples_of(self, at: int) -> tuple[int, tuple[str, ...]]:
        """Return the size and the first indices of a recent batch of this pass, counted from 0, as far as they are known."""
        return 0, ()

    @property
    def _witness(self) -> witness.Witness | None:
        return witness.current if self.name == "training" else None

    @property
    def _source(self) -> str:
        return f"{self.name} loader {self.index + 1}" if self.index else f"the {self.name} loader"

    # --- while the script runs ---------------------------------------------------------------------------------

    def keep_passes(self, wrapped: object) -> None:
        """Have a replay repeat the earlier passes too, because the loader wraps one with persistent workers."""
        self._is_persistent = True
        self._wrapped[id(wrapped)] = wrapped

    def begin(self) -> None:
        """Announce that the next ``iter(loader)`` begins an epoch."""
        self._end_pass()
        self._search()
        self._add(self.progress.number + 1, BEGIN, self._read(with_containers=True))

    def iterate(self) -> Iterator[Any]:
        """Implement ``iter(loader)``, recording the start of the pass if it is tracked."""
        instead, self._instead = self._instead, None
        if instead is not None:
            return instead()
        if not (self.progress.is_due or self._is_persistent):
            # This may be a callback's pass, which has no step boundaries.
            return self._iterate(self.loader())
        self._end_pass()
        self._search()
        self._before_pass()
        progress = self.progress
        progress.number += 1
        progress.count, progress.has_ended, progress.is_due = 0, False, False
        self._replayed = {}
        self._add(progress.number, ITER, inputs := self._read(with_containers=True))
        if self.trail is not None:
            self.trail.marks = {path: zlib.crc32(repr(inputs[path]).encode()) for path in inputs}
        if self._workers and progress.number == progress.first:
            with self._observing():
                self._add(progress.number, FORKED, self._inputs.fingerprints())
        return _Iterator(self, self._start())

    def next_batch(self, iterator: Iterator[Any]) -> Any:
        """Fetch the next batch from ``iterator``, and update the position."""
        progress, began_s = self.progress, time.monotonic()
        try:
            batch = self._next(iterator)
        except StopIteration:
            progress.has_ended = True
            raise
        finally:
            progress.loading_s += time.monotonic() - began_s
        progress.count += 1
        if self._witness is not None:
            self._witness.fetched(self._source, progress.count, batch)
        if self.trail is not None and self.name == "training":
            self.trail.add(progress.count, batch, self._indices_of(progress.count - 1))
        self._total += 1
        if self._total.bit_count() == 1:  # loading makes new objects, mostly with its first batches
            self._search(for_generators=True)
        if began_s > self._measured_at_s + MEASURE_EVERY_S:
            self._measure_workers()
        return batch

    def state_dict(self) -> dict[str, Any]:
        """Return the position at a step boundary, and report a risk if a replacement process could not reach it."""
        inputs = self._read(with_global=False)
        log.at_risk(f"loader {id(self)}", self._risk())
        return {
            "progress": dict(vars(self.progress)),
            "record": self._record.entries,
            "inputs": inputs,
            "details": self._details(),
            **({"trail": self.trail.state_dict()} if self.trail else {}),
        }

    def _end_pass(self) -> None:
        progress = self.progress
        if progress.is_due:
            return
        progress.is_due = True
        if progress.number >= 0 and self._outlives_pass():
            self._add(progress.number, FACTS, self._facts())
        else:
            self.progress = Progress(progress.number, first=progress.number + 1, is_due=True)
            self._record = Record()

    def _facts(self) -> dict[str, Any]:
        return {"count": self.progress.count, "has_ended": self.progress.has_ended}

    @contextmanager
    def _observing(self) -> Iterator[None]:
        """Keep an error in reading the script's objects from failing the script."""
        try:
            yield
        except Exception as error:
            self._note_unreadable(error)

    def _note_unreadable(self, error: Exception) -> None:
        self.progress.gap = NoSnapshot.UNREADABLE_LOADER(loader=self.name, error=repr(error))

    def _search(self, *, for_generators: bool = False) -> None:
        with self._observing():
            if for_generators:
                self._inputs.generators.search()
            self._inputs.search()

    def _read(self, **which: bool) -> Values:
        values: Values = {}
        try:  # ``_observing`` would cost as much as the read, several times in each step
            values = self._inputs.read(**which)
        except Exception as error:
            self._note_unreadable(error)
        # A variable that changes for the first time has had its previous value since recording started.
        if earlier := self._inputs.take_earlier_values():
            self._add(self.progress.first, ITER, earlier)
        return values

    @contextmanager
    def _recording(self, moment: int, only: Callable[[Values], Values] = dict) -> Iterator[Values]:
        """Record the RNG states and variables that a replay needs to repeat this block for batch number ``moment``.

        Only values that other code has changed since the previous block are recorded, and RNGs only if the block uses
        them. ``only`` filters the values first. The yielded dict contains all values once the block has finished.
        """
        before = only(self._read())
        after: Values = {}
        try:
            yield after
        finally:
            after |= self._read()
            used = without_unused_generators(before, after)
            known = self._replayed
            new = {path: value for path, value in used.items() if known.get(path, known) != value}
            self._add(self.progress.number, moment, new)
            known.update((path, after[path]) for path in used.keys() & after.keys())

    def _add(self, number: int, moment: int, values: dict[Any, Any]) -> None:
        if self.progress.gap is None:
            self._record.add(number, moment, values)
            if self._record.is_full and not self._make_room():
                self.progress.gap = NoSnapshot.SHARED_GENERATOR(loader=self.name)
                self._record = Record()

    def _start(self) -> Iterator[Any]:
        before = _children() if self._workers else set()
        iterator = self._open()
        if self._workers and (started := _children() - before):
            self._pids, self._workers_s = started, 0.0
        return iterator

    def _measure_workers(self) -> None:
        """Count the CPU time of the loading processes, for which the script does not wait but a replay would."""
        used_s = _longest_cpu_time_s(self._pids)
        self.progress.loading_s += max(0.0, used_s - self._workers_s)
        self._measured_at_s, self._workers_s = time.monotonic(), used_s

    def _risk(self) -> Obstacle | None:
        return self.progress.gap

    # --- in a new process --------------------------------------------------------------------------------------

    def rewind(self) -> None:
        """Make the loader as it was before its first pass, in a process that is about to load an earlier state."""
        if self.progress.number >= 0 and self.loader() is not None:
            self._drop_kept_iterator()
            self._inputs.rewind()
            self.progress, self._record = Progress(is_due=self.progress.is_due), Record()
            self._forget_loading()

    def skip_next_pass(self) -> None:
        """Make the next ``iter(loader)`` empty, for a framework that calls it before the position is known."""
        self._instead = lambda: iter(())

    def resume(self, saved: dict[str, Any], held: int = 0, first: Sequence[Any] = ()) -> None:
        """Make the next ``iter(loader)`` call ``restore`` and continue the pass of the state dict ``saved``.

        Args:
            held: the number of final batches to yield again, because the framework had prefetched them.
            first: extra batches to yield before those.
        """

        def resumed() -> Iterator[Any]:
            iterator, last = self.restore(saved)
            return _Iterator(self, iterator, [*first, *last[len(last) - held :]])

        self._instead = resumed

    def continued(self, saved: dict[str, Any]) -> tuple[Iterator[Any], list[Any]]:
        """Like ``restore``, but return an iterator whose further batches are tracked."""
        iterator, last = self.restore(saved)
        return _Iterator(self, iterator), last

    def restore(self, saved: dict[str, Any]) -> tuple[Iterator[Any], list[Any]]:
        """Advance the loader to the position in the state dict ``saved``. This changes the global RNG states.

        Returns:
            The iterator of the last pass, and the last batches that it yielded.

        Raises:
            NotRepeatable: the position cannot be reproduced.
        """
        if self.trail is not None:
            self.trail.load_state_dict(None if resizes.current else saved.get("trail"))
        if resizes.current is not None:
            return self._restore_resized(saved, resizes.current)
        was_used = self.progress.number >= 0
        self.progress, self._record = Progress(**saved["progress"]), Record(saved["record"])
        self._load_details(saved["details"])
        if risk := self._risk():
            raise NotRepeatable(risk)
        progress, passes = self.progress, self._record.passes()
        if was_used or progress.first:
            self._drop_kept_iterator()
        self._inputs.restart()
        iterator: Iterator[Any] = iter(())
        last: deque[Any] = deque(maxlen=max(1, self.ahead))
        if progress.first <= progress.number:
            passes[progress.number].setdefault(FACTS, {}).update(self._facts())
            begun = [passes[number] for number in sorted(passes) if number <= progress.number]
            self._check_data_of_workers(begun[0])
            iterator = self._replay(begun, last)
            if self._witness is not None and last and progress.count:
                self._witness.fetched_again(self._source, progress.count, last[-1])
        self._inputs.assign(passes[progress.number + 1].get(BEGIN, {}) | saved["inputs"])
        self._inputs.search()
        self._inputs.take_earlier_values()  # the record has them already
        self._replayed, self._workers_s = {}, _longest_cpu_time_s(self._pids)
        return iterator, list(last) if self.ahead else []

    def share_of(
        self, saved: dict[str, Any], resize: Resize, length: int | None = None
    ) -> tuple[Extent, Extent, Fraction]:
        """Return the loader's extent in a state of other ranks, its present one, and how many batches stand for one of those.

        Args:
            length: the old length, for a state of release 0.5.0, which has no extent.
        """
        old = Extent(*saved["trail"]["extent"]) if "trail" in saved else Extent(None, length)
        new = extent_of(self.loader())
        return old, new, resize.share_between(old, new)

    def _restore_resized(self, saved: dict[str, Any], resize: Resize) -> tuple[Iterator[Any], list[Any]]:  # fmt: skip
        """Begin the saved pass anew, and go to the sample at which the old ranks stood.

        The key ``"length"`` is as for ``share_of``. ``"place"`` may have the old number of consumed batches, and how
        many more to fetch.
        """
        lost, passes = Progress(**saved["progress"]), Record(saved["record"]).passes()
        old, new, share = self.share_of(saved, resize, saved.get("length"))
        has_begun = lost.number >= 0 and not lost.is_due
        number = lost.number - has_begun
        self._drop_kept_iterator()
        self._forget_loading()
        self._inputs.restart()
        self.progress, self._record = Progress(number, first=number + 1, is_due=True), Record()
        if not has_begun:
            self._take_inputs(passes[number + 1].get(BEGIN, {}) | saved["inputs"], resize)
            return iter(()), []
        trail = saved.get("trail", {"held": 0 if lost.has_ended else self.prefetched})
        count, held = saved.get("place") or (lost.count - trail["held"], self.prefetched)
        done = shares.consumed(count, share, old, new)
        if resize.taken is not None:
            done = resize.taken * max(1, self.prefetched)
        step = resize.step
        first = min(count, step.batches[0]) if step and step.batches and step.extent == old else count  # fmt: skip
        moments = passes[lost.number]
        self._take_inputs(moments.get(ITER, {}), resize)
        before, wanted = self._read(with_containers=True), done + held * bool(lost.count)
        self._skip_to(
            min(int(first * share), wanted - max(1, self.ahead)), wanted, saved["details"]
        )
        iterator = vars(self.iterate())["_inner"]
        if not self._workers:  # a sampler draws its order only now
            self._take_inputs(moments.get(0, {}), resize)
        last: deque[Any] = deque(maxlen=self.ahead)
        self.progress.count = self._skipped
        with suppress(StopIteration):
            while self.progress.count < wanted:
                last.append(self.next_batch(iterator))
        self._skipped = 0
        resize.advanced |= self._inputs.changed_since(before)
        if self.trail is not None:
            resize.moved.append((self.trail, old, share))
        return iterator, list(last)

    def _take_inputs(self, inputs: Values, resize: Resize) -> None:
        """Set the generators that this rank goes on with, and the variables that were the same on all old ranks."""
        parts = (vars(self.loader()).get(name) for name in ("batch_sampler", "dataset"))
        is_common = any(type(part).__name__ in _COMMON_ORDERS for part in parts)
        self._inputs.assign(
            {
                path: value
                for path, value in inputs.items()
                if (
                    is_common or resize.takes_generator(path)
                    if type(value) is GeneratorState
                    else path not in resize.differing
                )
            }
        )

    def _drop_kept_iterator(self) -> None:
        for loader in (self.loader(), *self._wrapped.values()):
            attributes = vars(loader)
            names = KEPT_ITERATOR.keys() & attributes
            attributes.update((name, KEPT_ITERATOR[name]) for name in names)

    def _check_data_of_workers(self, first: Moments) -> None:
        """Call ``_differs`` if new loader workers would start with different data than the lost ones.

        Workers keep the data that they were started with, so the record must undo any later change.
        """
        if original := first.get(FORKED):
            self._inputs.assign(first[ITER])
            for path, digest in self._inputs.fingerprints().items():
                if original.get(path, digest) != digest:
                    self._differs(
                        NotResumed.CHANGED_FOR_WORKERS(variable=spelled(path), loader=self.name)
                    )

    # --- for subclasses ---

    def _differs(self, obstacle: Obstacle) -> None:
        """Report that a replay has other data than the lost process.

        Raises:
            NotRepeatable: the caller is not ``witness.tolerating`` that.
        """
        if witness.tolerate is None:
            raise NotRepeatable(obstacle)
        witness.tolerate(obstacle)

    def _outlives_pass(self) -> bool:
        """Return whether the loader carries unrecorded state into its next pass, so that a replay needs both passes."""
        return self._is_persistent

    def _forget_loading(self) -> None:  # noqa: B027
        """Discard what the subclass knows of all passes so far."""

    def _skip_to(self, first: int, count: int, details: Any) -> None:  # noqa: B027
        """Set ``_skipped``, as far as the next pass can reach ``count`` without loading the batches before ``first``.

        Args:
            details: the result of ``_details`` in the process whose position that is.
        """

    def _indices_of(self, at: int) -> object:
        """Return what the sampler has drawn for a recent batch of this pass, counted from 0, if that is known."""
        return None

    def _make_room(self) -> bool:
        """Drop old entries from the full replay record, and return whether it has room again."""
        return False

    def _open(self) -> Iterator[Any]:
        """Create the loader's original iterator."""
        return self._iterate(self.loader())

    @abstractmethod
    def _before_pass(self) -> None:
        """Discard the state that only the previous pass needed."""

    @abstractmethod
    def _next(self, iterator: Iterator[Any]) -> Any:
        """Fetch a batch, and record what a replay needs."""

    @abstractmethod
    def _replay(self, passes: list[Moments], last: deque[Any]) -> Iterator[Any]:
        """Repeat the passes, append the last batches to ``last``, and return the last pass's iterator."""

    @abstractmethod
    def _details(self) -> Any:
        """Return the subclass's part of the state dict."""

    @abstractmethod
    def _load_details(self, details: Any) -> None:
        """Load the subclass's part of the state dict."""


class Proxy:
    """A stand-in for a loader's iterator, which also passes its ``isinstance`` checks."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        kind: type = self._inner.__class__
        return kind

    def __iter__(self) -> Self:
        return self

    def __len__(self) -> int:
        return len(self._inner)

    def __bool__(self) -> bool:
        return bool(self._inner)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._inner.__reduce_ex__(protocol)


class _Iterator(Proxy):
    """A loader's iterator whose batches are tracked."""

    def __init__(self, batches: Batches, inner: Any, first: Iterable[Any] = ()) -> None:
        super().__init__(inner)
        self._batches, self._first = batches, deque(first)

    def __next__(self) -> Any:
        return self._first.popleft() if self._first else self._batches.next_batch(self._inner)


def has_persistent_workers(loader: object) -> bool:
    """Return whether a loader's worker processes, and thus their state, persist between passes."""
    return bool(getattr(loader, "__dict__", {}).get("persistent_workers"))


def _trail_of(batches: Batches) -> Trail:
    """Return a trail that keeps no reference to its tracker, whose end stops the tracking."""
    tracker = weakref.proxy(batches)
    return Trail(batches.loader, lambda: tracker.progress.count - tracker.position[1])


def _children() -> set[int]:
    return {child.pid for child in multiprocessing.active_children() if child.pid}


def _longest_cpu_time_s(pids: Iterable[int]) -> float:
    ticks = [stat.cpu_ticks for pid in pids if (stat := stat_of(pid))]
    return max(ticks, default=0) / os.sysconf("SC_CLK_TCK")
