"""The loaders from which a marked loop's items come, and whether a restart may skip their batches.

To skip, a restart gives the wrappers one batch over and over, and real ones only for what they still hold. That is right
for wrappers that take the same number of batches for each item and then let go of them, which is observed here.
"""

from __future__ import annotations

import copy
import itertools
import weakref
from collections import UserDict, deque
from collections.abc import Iterator
from contextlib import suppress
from fractions import Fraction
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from distroml.model.layout.obstacles import NotResumed
from distroml.runtime.script.inside.fronts.loops.data.passes import Pass
from distroml.runtime.script.inside.state import resizes
from distroml.runtime.script.inside.state.capture import pickling
from distroml.runtime.script.inside.state.inventory.batches import length_of
from distroml.runtime.script.inside.state.loaders.batches import Batches, NotRepeatable
from distroml.runtime.script.inside.state.loaders.inputs import Generators
from distroml.runtime.script.inside.state.loaders.values import Values
from distroml.runtime.script.inside.state.resizes import Resize, shares

MAX_HELD = 32
"""The most batches that wrappers may take from a loader for their first item, if a restart is to skip the others."""
MAX_NESTING = 3
PROBE_LAG = 4
"""The number of items, beyond those of prefetching, after which a batch that is still alive counts as retained."""
MAX_UNPROBED = 100
"""The number of items that are read again if the batches have no arrays, whose lifetime could be followed."""


class SavedSource(NamedTuple):
    """The position in one loader."""

    opening: bytes
    """The tracker's state when the loop's first pass over the loader began."""
    earlier: list[int]
    """The number of batches in each of the loop's finished passes."""
    held: int
    draws: list[Values]
    """The states of the random generators after each of the last batches, which the wrappers go on from."""
    now: Any
    """The tracker's state, or None if the batches are to be read again."""
    length: int | None
    offset: int = 0
    """The number of batches that earlier loops or steps had taken from the first pass. ``opening`` is after them."""
    preloaded: int | None = None
    """The number of batches that had been taken from that pass when the loop began, if it is known."""
    reached: tuple[int, int] | None = None
    """The number of batches that steps have consumed of the last pass, and how many more the wrappers have taken."""
    must_skip: bool = False
    """Whether ``opening`` is that of another number of ranks."""


class Source:
    """One loader's part in the items of one loop."""

    def __init__(self, first: Pass, generators: Generators) -> None:
        self._generators, self._draws = generators, deque[Values](maxlen=MAX_HELD)
        self.tracker: Batches = first.tracker
        self.tracker.ahead = MAX_HELD
        self.length: int | None = None
        with suppress(Exception):  # the script's sampler may raise anything
            self.length = length_of(self.tracker.loader())
        self._offset = first.count if first.is_claimed or first.is_held else 0
        self._preloaded: int | None = first.count
        self.is_steady = True
        self.is_passed_on = True
        """Whether the items contain the loader's own batches, so that no wrapper computes anything from them."""
        self._opening, self._pass = first.opening, first
        if self._offset:
            self._opening = pickling.dumps(self.tracker.state_dict()) if first.is_current else b""
        self._earlier: list[int] = []
        self._total, self._items, self._held, self._rate = self._offset, 0, 0, 0
        self._probes: list[tuple[int, weakref.ref[Any]]] = []
        self._retained = 0
        self._is_released = False
        """Whether the wrappers have let go of the last batch that was followed."""
        self._batch: Any = None
        self._array: object = None
        self._saved: SavedSource | None = None
        self._goal: tuple[int, int] | None = None
        """The number of finished passes, and of batches of the next, to which a replay on other ranks leads."""
        self.leads_to_start = False
        """Whether that is before the loop's first item, since the old ranks had less than one of the new batches."""
        self._must_skip = False
        """Whether the opening is that of other ranks, so that no restart can read the batches again from there."""
        self._is_placed = False
        self._is_moved = False
        """Whether the first pass must go to another place than its beginning, in a replay."""

    def read(self, current: Pass) -> Any:
        """Return the next batch of a pass over this source's loader."""
        if current is not self._pass:
            self._earlier.append(self._pass.count)
            self._pass, self._is_placed = current, False
        if self._saved is not None and not self._is_placed:
            self._is_placed = True
            self._place(current, self._saved)
        current.is_claimed = True
        self._batch = current.take()
        self._array = _first_array(self._batch)  # now, since a wrapper may take it out
        if self._saved is None and not self._is_direct:
            self._draws.append(self._generators.read())
        return self._batch

    def reads(self, iterator: object) -> bool:
        return iterator is self._pass

    def note(self, item: object, number: int) -> None:
        """Observe what the wrappers have done to yield the loop's item with this ``number``, counted from 1."""
        total, batch = sum(self._earlier) + self._pass.count, self._batch
        taken, self._total, self._batch = total - self._total, total, None
        array, self._array = self._array, None
        self._items += 1
        if self._items == 1:
            self._held = taken
            self.is_steady = number == 1 and taken <= MAX_HELD
            self.is_passed_on = _contains(item, batch)
            if self._saved is None:
                self.tracker.ahead = min(taken, MAX_HELD)
        elif taken != self._rate and not self.tracker.progress.has_ended:
            self.is_steady &= self._items == 2 and 0 < taken <= self._held
            self._rate = taken
            self.tracker.prefetched = self._held - taken if self.is_steady else 0
        if self.is_steady and (self._saved is None or self._saved.now is None):
            self._probe(array)

    def can_skip(self) -> bool:
        """Return whether the wrappers would be in the same state now, whatever the earlier batches had been."""
        is_covered = not self._earlier or self._pass.count >= self._held
        return self.is_steady and is_covered and self._is_released

    def saved(self, *, skips: bool) -> SavedSource:
        """Return the position, with or without the means to skip to it.

        Raises:
            NotRepeatable: the pass had begun before the loop, and so has a later one.
        """
        if not self._opening:
            raise NotRepeatable(NotResumed.SHARED_ITERATOR())
        skips |= self._must_skip
        now = self.tracker.state_dict() if skips else None
        draws = list(self._draws)[-self._held :] if skips and not self._is_direct else []
        return SavedSource(
            self._opening,
            self._earlier,
            self._held,
            draws,
            now,
            self.length,
            self._offset,
            self._preloaded,
            (consumed := self.tracker.position[1], self.tracker.progress.count - consumed),
            self._must_skip,
        )

    def replay(self, saved: SavedSource) -> None:
        """Make the following reads lead to the ``saved`` position."""
        self._saved, self._opening = saved, saved.opening
        self._preloaded = saved.preloaded
        self._must_skip = saved.must_skip
        # A script that has loaded its own save may have skipped more. The items of a rehearsal count, though.
        if saved.preloaded is not None and not self._items:
            self._pass.count = saved.preloaded
        if saved.offset or self._offset:
            self._total = self._offset = self._pass.count = saved.offset
            self._is_moved = True
        self._draws.extend(saved.draws)
        self.tracker.ahead, self._is_released = min(saved.held, MAX_HELD), saved.now is not None

    def replay_resized(self, saved: SavedSource, resize: Resize) -> Fraction:
        """Make the following reads lead to the sample at which the old ranks stood, and return the loader's share."""
        opening = pickling.loads(saved.opening) | {"length": saved.length}
        old, new, share = self.tracker.share_of(saved.now or opening, resize, saved.length)

        def scaled(count: int) -> int:
            return shares.consumed(count, share, old, new)

        now = saved.now and saved.now | {"length": saved.length, "place": saved.reached}
        if saved.reached is not None:
            self._goal = len(saved.earlier), scaled(saved.reached[0]) + saved.reached[1]
            self.leads_to_start = not saved.earlier and scaled(saved.reached[0]) <= scaled(
                saved.offset
            )
        self.replay(
            saved._replace(
                opening=pickling.dumps(opening),
                earlier=[*map(scaled, saved.earlier)],
                draws=[],
                now=now,
                offset=scaled(saved.offset),
                preloaded=None if saved.offset else saved.preloaded,
                must_skip=saved.now is not None,
            )
        )
        return share

    @property
    def has_arrived(self) -> bool | None:
        """Whether a replay on another number of ranks has come to its batch, or None if that batch is unknown."""
        return self._goal and (len(self._earlier), self._pass.count) >= self._goal

    def end_replay(self) -> None:
        self._saved = self._goal = None

    @property
    def _is_direct(self) -> bool:
        """Whether each item is the batch that was just loaded, so that nothing depends on what the wrappers draw."""
        return self.is_passed_on and self._held == 1

    def _place(self, current: Pass, saved: SavedSource) -> None:
        number, done = len(self._earlier), current.count
        if saved.now is None:
            if number == 0 and self._is_moved:
                current.move_to(pickling.loads(saved.opening))
                self._renew_opening()
            elif number == 0:
                rest, _ = self.tracker.continued(pickling.loads(saved.opening))
                self._renew_opening()
                current.continue_with(itertools.islice(rest, done, None), rest)
        elif number < len(saved.earlier):
            if (count := saved.earlier[number] - done) > 0:
                current.continue_with(_fillers(current.take(), count))
                current.count = done
        elif number == len(saved.earlier):
            rest, last = self.tracker.continued(saved.now)
            missing = max(0, self.tracker.progress.count - done)
            real = last[max(0, len(last) - missing) :]
            fillers = _fillers(last[0], missing - len(real)) if last else ()
            current.continue_with(
                itertools.chain(fillers, self._serve(real, saved.draws), rest), rest
            )

    def _renew_opening(self) -> None:
        if resizes.current is not None:
            self._opening = pickling.dumps(self.tracker.state_dict())

    def _serve(self, batches: list[Any], draws: list[Values]) -> Iterator[Any]:
        """Yield batches that are loaded already, and leave the random generators as loading each of them did."""
        while batches:
            if len(batches) <= len(draws):
                self._generators.assign_all(draws[-len(batches)])
            yield batches.pop(0)

    def _probe(self, array: object) -> None:
        """Follow a few batches, to see whether a wrapper keeps them, as a shuffle buffer or ``itertools.cycle`` does."""
        lag = self._held + PROBE_LAG
        if self._probes and self._items >= self._probes[0][0] + lag:
            # One batch proves nothing, because scripts keep a sample for their plots.
            self._retained = self._retained + 1 if self._probes.pop(0)[1]() is not None else 0
            self.is_steady, self._is_released = self._retained < 2, not self._retained
        if self._items.bit_count() == 1 or (self._retained and not self._probes):
            if array is not None:
                self._probes.append((self._items, weakref.ref(array)))
            elif self._items > MAX_UNPROBED and not self._probes:
                self._is_released = True


def _fillers(batch: Any, count: int) -> Iterator[Any]:
    """Return ``count`` stand-ins for skipped batches, which wrappers may change without harm to ``batch``."""
    try:
        filler = copy.deepcopy(batch) if count > 0 else None
    except Exception:  # a batch may be anything
        filler = batch
    return (_with_new_containers(filler) for _ in range(count))


def _with_new_containers(value: Any, depth: int = MAX_NESTING) -> Any:
    if not depth or not isinstance(value, list | dict | UserDict):
        return value
    value = copy.copy(value)
    for key, part in list(enumerate(value) if isinstance(value, list) else value.items()):
        value[key] = _with_new_containers(part, depth - 1)
    return value


def _parts(value: Any, depth: int = MAX_NESTING) -> Iterator[object]:
    yield value
    if depth and isinstance(value, list | tuple | dict | UserDict):
        parts = value if isinstance(value, list | tuple) else value.values()
        for part in itertools.islice(parts, MAX_HELD):
            yield from _parts(part, depth - 1)


def _contains(item: object, batch: object) -> bool:
    return any(part is batch for part in _parts(item))


def _first_array(batch: object) -> object:
    return next((part for part in _parts(batch) if isinstance(part, Tensor | np.ndarray)), None)
