"""One pass over a marked iterable, whose position a restarted script can reach again."""

from __future__ import annotations

import itertools
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sized
from contextlib import suppress
from fractions import Fraction
from typing import Any, Final, NamedTuple

from distroml.model.layout.obstacles import NotResumed
from distroml.runtime.script.inside.fronts.loops.data import passes, wrappers
from distroml.runtime.script.inside.fronts.loops.data.numbers import Alignment, Numbers, align
from distroml.runtime.script.inside.fronts.loops.data.sources import SavedSource, Source
from distroml.runtime.script.inside.state import resizes
from distroml.runtime.script.inside.state.edits import edit
from distroml.runtime.script.inside.state.inventory.batches import own_reads
from distroml.runtime.script.inside.state.loaders import checksums
from distroml.runtime.script.inside.state.loaders.batches import Batches, NotRepeatable
from distroml.runtime.script.inside.state.loaders.inputs import Generators
from distroml.runtime.script.inside.state.loaders.values import Values, without_unused_generators
from distroml.runtime.script.inside.state.resizes import Resize, shares
from distroml.runtime.script.inside.state.resizes.samples import Trail

END: Final = object()
MAX_DRAWS, MAX_DRAWS_IF_SKIPPED = 256, 8
"""For how many of the last items the states of the random generators are kept, if fetching has used them."""
SHORT_REREAD_ITEMS, SHORT_REREAD_S = 100, 1.0
"""The limits up to which wrappers that compute something get their real batches again, in case they have a memory."""
_CALLS: Final = type(iter(int, 1))


class Place(NamedTuple):
    """The position of a cursor, as a snapshot holds it."""

    line: int
    taken: int
    numbers: Numbers | None
    leader: int | None
    """The number with which the first item began, as with ``enumerate``."""
    checksum: int | None
    """The checksum of the last item, if that stands for a round of an outer loop."""
    draws: dict[int, Values]
    sources: list[SavedSource]
    fetching_s: float
    length: int | None


class Cursor:
    """An iterator over a marked iterable that records its position.

    Args:
        line: where the script has made it, by which a restarted script finds its counterpart.
    """

    def __init__(self, iterable: Iterable[Any], line: int, file: str = "") -> None:
        self.iterable, self.line, self._file = iterable, line, file
        self.count, self.has_ended = 0, False
        self._iterator: Iterator[Any] | None = None
        self._generators = Generators({})
        self._sources: dict[int, Source] = {}
        self._numbers: Numbers | None = None
        self._leader: int | None = None
        self._checksum: int | None = None
        self._draws: dict[int, Values] = {}
        self._fetching_s = 0.0
        self._replayed: Iterator[SavedSource] = iter(())
        self._is_used = False
        """Whether the iterable has given items in steps that were discarded."""
        self._share: float | Fraction | None = None
        """How many items stand for one of the lost process, during a replay whose loader has other batches."""
        self._trail: Trail | None = None
        """The samples of its latest items, if it reads no loader, and another number of ranks may have to find them."""
        self._returned: Any = END
        """The first item, if a replay has taken it only to find that it is yet to come."""

    @property
    def name(self) -> str:
        """What messages call it, which is the same in a restarted script."""
        return f"the iterable of line {self.line}"

    @property
    def length(self) -> int | None:
        """The length of its iterable, if that is a plain sequence."""
        return len(self.iterable) if isinstance(self.iterable, list | tuple) else None

    @property
    def trackers(self) -> list[Batches]:
        """The trackers of the loaders that it reads."""
        return [source.tracker for source in self._sources.values()]

    @property
    def rereading_s(self) -> float:
        """An estimate of how long a restart would take to reach this position."""
        if not self._skips():
            return max(
                [self._fetching_s, *(tracker.progress.loading_s for tracker in self.trackers)]
            )
        return max(tracker.rereading_s for tracker in self.trackers)

    @property
    def can_go_back(self) -> bool:
        """Whether a replay could reach an earlier position: the iterable begins anew, or its items are known without it."""
        if not isinstance(self.iterable, Iterator):
            return True
        return not self._sources and (self._is_over_numbers or type(self.iterable) is _CALLS)

    @property
    def may_count_in_variables(self) -> bool:
        """Whether its position may be among the script's variables, as that of an object with ``__next__`` is."""
        return wrappers.has_own_code(self.iterable)

    @property
    def may_number(self) -> bool:
        """Whether its items may number the rounds, unlike those that stand for a ``while`` loop."""
        return type(self.iterable) is not _CALLS

    @property
    def next_number(self) -> int | None:
        """The item that would continue its evenly spaced numbers, if it is known to have such."""
        numbers = self._numbers
        is_known = numbers is not None and (self.count > 1 or numbers.stop is not None)
        return numbers.first + self.count * numbers.stride if numbers and is_known else None

    @property
    def _is_over_numbers(self) -> bool:
        return self._numbers is not None and not self._sources and len(self._draws) <= 1

    def rewind(self) -> None:
        """Prepare for a replay or a jump in the same process. An iterator that cannot go back stays where it is."""
        self.has_ended, self._is_used = False, True
        if self.can_go_back:
            self._iterator = self._iterator if self._is_over_numbers else None
            self._release_returned()
            self.count, self._sources, self._draws, self._numbers = 0, {}, {}, None

    def is_condition(self, place: Place) -> bool:
        """Return whether it only calls a function of the script's variables, as the iterable for a ``while`` loop does."""
        return type(self.iterable) is _CALLS and not place.sources

    def is_from(self, place: Place) -> bool:
        """Return whether the script has made it at the line of ``place``, which an edit may have moved."""
        if edit.current is None:
            return place.line == self.line
        return edit.current.is_same_line(self._file, place.line, self.line)

    def moves(self, iterator: object) -> bool:
        """Return whether reaching the position moves ``iterator``."""
        is_source = any(source.reads(iterator) for source in self._sources.values())
        return is_source or id(iterator) in wrappers.parts_of(self.iterable, self._iterator)

    def fetch(self, *, is_checked: bool = False) -> Any:
        """Return the next item, or ``END``. Take its checksum if it ``is_checked``."""
        if self._returned is not END:
            self.count = 1
            return self._release_returned()
        began_s = time.monotonic()
        if self._iterator is None:
            self._find_generators()
        before = self._generators.read()
        item = self._pull()
        self._fetching_s += time.monotonic() - began_s
        if item is END:
            return END
        if self.count == 1:
            self._draws[0], self._leader = before, _leader_of(item)
            self._numbers = self._numbers or self._numbers_from(item)
        else:
            if used := without_unused_generators(before, self._generators.read()):
                self._draws[self.count - 1] = used
            self._draws.pop(self.count - MAX_DRAWS if self.count > MAX_DRAWS else -1, None)
            self._numbers = self._numbers and self._numbers.extended(self.count - 1, item)
        self._checksum = checksums.extend(0, item) if is_checked else None
        return item

    def place(self) -> Place:
        skips = self._skips()
        oldest = self.count - MAX_DRAWS_IF_SKIPPED if skips else 0
        draws = {at: used for at, used in self._draws.items() if not 0 < at < oldest}
        is_plain = not self._sources and len(draws) <= 1
        return Place(
            self.line,
            self.count,
            self._numbers if is_plain else None,
            self._leader,
            self._checksum,
            draws,
            [source.saved(skips=skips) for source in self._sources.values()],
            self._fetching_s,
            self.length,
        )

    def look_ahead(self, place: Place, count: int) -> Alignment | None:
        """Return how this loop over numbers continues after ``count`` saved ones. It yields the same items afterwards."""
        assert place.numbers is not None
        iterator = iter(self.iterable) if self._iterator is None else self._iterator
        first = list(itertools.islice(iterator, 1))
        self._iterator = itertools.chain(first, iterator)
        return align(place.numbers, count, first[0] if first else None)

    def jump(self, place: Place, count: int, alignment: Alignment) -> None:
        """Continue after ``count`` saved numbers, as ``look_ahead`` has found."""
        assert self._iterator is not None
        # At once, since loading the snapshot may move an object that counts, which would then skip too far.
        deque(itertools.islice(self._iterator, alignment.skipped), maxlen=0)
        self._iterator = itertools.chain(alignment.missing, self._iterator)
        self._take_over(place)
        self.count = count

    def replay(self, place: Place, *, is_in_round: bool = False) -> tuple[Any, bool]:
        """Pull the iterable forward to ``place``. This changes the states of the random generators.

        Args:
            is_in_round: whether the script gets the last item again, as in an outer loop.

        Returns:
            The last item, and whether it has ended too early or has another checksum than in the lost process.

        Raises:
            NotRepeatable: the loop does not begin where it began in the lost process.
        """
        if self._is_used:
            self._prepare_used(place)
        if self.count and not self.is_from(place):  # the script had since begun another pass
            self._iterator, self._sources, self.count = None, {}, 0
        if self._iterator is None:
            self._find_generators()
        self._replayed, item = iter(place.sources), END
        for source in self._sources.values():
            self._begin_replay(source)
        if (resize := resizes.current) is not None:
            draws = {at: resizes.taken_generators(used) for at, used in place.draws.items()}
            place = place._replace(draws=draws, checksum=None)
        while not (self._has_arrived(place) or self.is_condition(place)):
            self._generators.assign_all(place.draws.get(self.count, {}))
            if (item := self._pull()) is END:
                break
            if self.count == 1 and resize is not None:
                place = self._line_up(place, resize)
            if self.count == 1 and place.numbers is None and _leader_of(item) != place.leader:
                raise NotRepeatable(
                    NotResumed.OTHER_FIRST_ITEM(item=_leader_of(item), expected=place.leader)
                )
        self._replayed = iter(())
        for source in self._sources.values():
            source.end_replay()
        if self._share is not None:
            is_too_far = self.count == 1 and not is_in_round and self._leads_to_start(place)
            self._share, draws = None, {0: place.draws.get(0, {})}
            self._take_over(place._replace(taken=self.count, checksum=None, draws=draws))
            return (self._give_back(item) if is_too_far else item), False
        differs = self.has_ended or (
            item is not END and place.checksum not in (None, checksums.extend(0, item))
        )
        self._take_over(place)
        return item, differs

    def place_for(self, place: Place, resize: Resize) -> Place:
        """Return the place in its own range that lies as far as ``place``, if the range follows the number of ranks."""
        old, new = place.numbers, self.iterable
        if old is None or old.stop is None or type(new) is not range:
            return place
        ranks = Fraction(resize.old_ranks, resize.new_ranks)
        if (share := shares.of_numbers(range(old.first, old.stop, old.stride), new, ranks)) is None:
            return place
        numbers = Numbers(new.start, new.step, new.start + len(new) * new.step)
        return place._replace(taken=min(len(new), int(place.taken * share)), numbers=numbers)

    def _has_arrived(self, place: Place) -> bool:
        # Wrappers may take another number of batches for an item than before, so the loader's count decides.
        first = next(iter(self._sources.values()), None)
        if first is not None and first.has_arrived is not None:
            return first.has_arrived
        return self.count >= int(place.taken * (self._share or 1))

    def _leads_to_start(self, place: Place) -> bool:
        """Return whether ``place`` lies within the first item of these ranks, which only taking that item shows."""
        first = next(iter(self._sources.values()), None)
        if first is not None and place.sources and place.sources[0].reached is not None:
            return first.leads_to_start
        return not int(place.taken * (self._share or 1))

    def _give_back(self, item: Any) -> object:
        """Make the first item the next one again, and return ``END``, since no item is consumed."""
        self.count, self._returned = 0, item
        for trail in self._trails():
            trail.returned = trail.consumed
        return END

    def _release_returned(self) -> Any:
        item, self._returned = self._returned, END
        for trail in self._trails():
            trail.returned = 0
        return item

    def _trails(self) -> list[Trail]:
        return [*filter(None, (self._trail, *(tracker.trail for tracker in self.trackers)))]

    def _line_up(self, place: Place, resize: Resize) -> Place:
        """Find the share of an iterable that reads no loader, and return the place without draws that belong to other items."""
        trail, old = self._trail, resize.step
        if trail is not None and old is not None and old.line == place.line:
            self._share = resize.share_between(old.extent, trail.extent)
            resize.moved.append((trail, old.extent, self._share))
        return place if self._share in (None, 1) else place._replace(draws={0: place.draws.get(0, {})})  # fmt: skip

    def _prepare_used(self, place: Place) -> None:
        """Bring a loop that has been rewound to where a replay can begin."""
        self._is_used = False
        if not isinstance(self.iterable, Iterator):
            self._iterator = None
        elif self.count > place.taken:
            raise NotRepeatable(NotResumed.PAST_SAVED_ITEM(loop=self.name))
        elif not self.count and self._iterator is not None:
            if place.numbers is None or (alignment := self.look_ahead(place, 0)) is None:
                raise NotRepeatable(NotResumed.OTHER_NUMBERS(loop=self.name))
            self.jump(place, 0, alignment)

    def _take_over(self, place: Place) -> None:
        self.count, self._numbers, self._leader, self._checksum = place[1:5]
        self.line = self.line if edit.current else place.line
        self._draws, self._fetching_s = dict(place.draws), place.fetching_s

    def _find_generators(self) -> None:
        if roots := wrappers.roots_of(self.iterable):
            self._generators = Generators(roots)
            with suppress(Exception):  # the script's objects may raise anything
                self._generators.search()

    def _pull(self) -> Any:
        outer, passes.reader.read = getattr(passes.reader, "read", None), self._read
        try:
            with own_reads():
                if self._iterator is None:
                    self._iterator = iter(self.iterable)
                item = next(self._iterator, END)
        finally:
            passes.reader.read = outer
        if item is END:
            self.has_ended = True
            return END
        self.count += 1
        for source in self._sources.values():
            source.note(item, self.count)
        if self.count == 1:
            has_samples = not self._sources and type(item) is not int and resizes.is_possible()
            iterable = self.iterable
            self._trail = Trail(lambda: iterable, line=self.line) if has_samples else None
        if self._trail is not None:
            self._trail.add(self.count, item)
        return item

    def _read(self, current: passes.Pass) -> Any:
        if (source := self._sources.get(id(current.tracker))) is None:
            source = self._sources[id(current.tracker)] = Source(current, self._generators)
            self._begin_replay(source)
        return source.read(current)

    def _begin_replay(self, source: Source) -> None:
        if (saved := next(self._replayed, None)) is None:
            return
        if resizes.current is not None:
            found = source.replay_resized(saved, resizes.current)
            self._share = self._share or found
        elif (share := edit.share_of_batches(saved.length, source.length)) is None:
            source.replay(saved)
        elif self._share is None:
            self._share = share

    def _skips(self) -> bool:
        """Return whether a restart would skip the loaders' batches rather than read them again."""
        sources = self._sources.values()
        if not sources or not all(source.can_skip() for source in sources):
            return False
        is_short = self.count <= SHORT_REREAD_ITEMS and self._fetching_s <= SHORT_REREAD_S
        return not is_short or all(source.is_passed_on for source in sources)

    def _numbers_from(self, first: object) -> Numbers | None:
        if type(first) is not int or not self.may_number:
            return None
        if type(self.iterable) is range:
            stride = self.iterable.step
            return Numbers(first, stride, first + len(self.iterable) * stride)
        with suppress(TypeError):  # a progress bar has a length only if its iterable does
            if isinstance(self.iterable, Sized):
                return Numbers(first, 1, first + len(self.iterable))
        return Numbers(first, 1, None)


def _leader_of(item: object) -> int | None:
    return item[0] if type(item) is tuple and item and type(item[0]) is int else None
