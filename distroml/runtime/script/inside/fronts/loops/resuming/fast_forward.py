"""Brings a restarted script through its marked loops to the place of its snapshot."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from distroml.model.layout.obstacles import NotResumed, Obstacle, one_of
from distroml.runtime.script.inside.fronts.loops.data.cursor import END, Place
from distroml.runtime.script.inside.fronts.loops.loop import Loop, Position, SavedLoop
from distroml.runtime.script.inside.fronts.loops.resuming.iterators import Iterators
from distroml.runtime.script.inside.fronts.loops.sites import Site
from distroml.runtime.script.inside.injected.hooks.table import MEMORY
from distroml.runtime.script.inside.restore.rollback.training import Training
from distroml.runtime.script.inside.state import resizes
from distroml.runtime.script.inside.state.capture.randomness import Randomness
from distroml.runtime.script.inside.state.edits import edit
from distroml.runtime.script.inside.state.inventory.objects import ScriptObjects
from distroml.runtime.script.inside.state.loaders.batches import NotRepeatable
from distroml.runtime.script.inside.state.variables.carried import Mark


class FastForward:
    """The fast-forward of a restarted script to ``position``. It enters the outer loops at their saved items, and then loads the snapshot."""

    def __init__(self, training: Training, position: Position) -> None:
        assert training.label is not None
        self._training, self.position, self.step = training, position, training.label.step
        self.entered: list[Loop] = []
        """The outer loops that are at their saved items."""
        self._has_jumped = False
        self._top: Mark | None = None
        """The variables before the top of the last round that was entered, if the number of ranks has changed."""
        self.can_give_way = True
        """Whether the script could still go on from its own state."""

    @property
    def goal(self) -> SavedLoop:
        """The next loop to find."""
        return self.position.loops[len(self.entered)]

    @property
    def is_at_last(self) -> bool:
        return len(self.entered) == len(self.position.loops) - 1

    def leads_to(self, loop: Loop) -> bool:
        """Return whether the script's present request is for the next loop to find."""
        return (
            loop.outer == self.entered
            and loop.site is not None
            and edit.is_same_site(self.goal.lines, loop.site.lines)
        )

    def align(self, loop: Loop, site: Site, objects: ScriptObjects) -> Obstacle | None:
        """Skip ahead if the loop is over numbers. Return why the snapshot does not belong to this loop, if any rank finds so."""
        self._training.check_settings()
        if self.is_at_last and resizes.current is not None:
            last = self.goal._replace(place=loop.cursor.place_for(self.goal.place, resizes.current))
            self.position = self.position._replace(loops=[*self.position.loops[:-1], last])
        place, obstacle, alignment, own = self.goal.place, None, None, None
        count = place.taken - (not self.is_at_last)
        is_outdated = self._training.notes.is_outdated
        if loop.rounds != self.goal.rounds:
            obstacle = NotResumed.ANOTHER_ROUND(step=self.step)
        elif place.numbers is not None and not loop.cursor.count:
            # The script's own save wins over an outdated snapshot, so it must show how far that has moved the loop.
            if self.is_at_last or not is_outdated:
                own = self._rewind_counter(loop, objects)
            if (alignment := loop.cursor.look_ahead(place, count)) is None:
                obstacle = NotResumed.NOT_AMONG_ITEMS(step=self.step, place=site.place)
            elif alignment.missing and is_outdated:
                obstacle = NotResumed.OUTDATED(step=self.step)
        obstacle = self._training.agree(obstacle, one_of)
        self._has_jumped = alignment is not None and not obstacle
        if alignment is not None and not obstacle:
            with _muted():
                loop.cursor.jump(place, count, alignment)
        elif own is not None:
            # An iterable that begins late although its variables have gone back does not depend on them.
            self.can_give_way = alignment is not None and bool(alignment.missing)
            objects.variables.go_back_to(own)
        return obstacle

    def enter(self, loop: Loop, objects: ScriptObjects) -> Any:
        """Return the saved item of an outer loop, with the state in which the script began that round.

        Raises:
            NotRepeatable: the loop does not come to the saved round, as when the script's own save has shortened it.
        """
        saved = self.goal
        if self._has_jumped:
            item, differs = loop.cursor.fetch(is_checked=loop.is_epochs), False
        else:
            self._rewind_counter(loop, objects)
            item, differs = self._replay(loop, saved.place, is_in_round=True)
        if saved.top is not None:
            # A new process has the variables of the first round already.
            has_them = saved.place.taken == 1 and not objects.variables.is_used
            if saved.top.variables is not None and not has_them:
                objects.variables.go_back_to(saved.top.variables)
            loop.round_start = saved.top._replace(
                variables=objects.variables.revised(saved.top.variables)
            )
            generators = Randomness({})
            generators.take_over(resizes.taken_generators(saved.top.generators))
            if resizes.current is not None:
                loop.round_start = loop.round_start._replace(generators=generators.state_dict())
                self._top = objects.variables.mark()
        if loop.cursor.is_condition(saved.place):
            item = next(iter(loop.cursor.iterable), END)
        if item is END or (differs and loop.cursor.length != saved.place.length):
            raise NotRepeatable(NotResumed.OTHER_EPOCHS())
        loop.start = objects.variables.revised(saved.start)
        self.entered.append(loop)
        self.can_give_way = False
        return item

    def arrive(
        self,
        loop: Loop,
        others: Sequence[Loop],
        objects: ScriptObjects,
        here: Callable[[], Position],
        iterators: Iterators,
    ) -> int:
        """Pull the innermost loop and the ``others`` forward, load the snapshot, and return its step.

        Args:
            here: returns the present position, which replaces the saved one if the script has been edited.
        """
        saved = self.goal
        loop.start = saved.start
        late = {
            line: recipe
            for line, recipe in self.position.recipes
            if not any(other.cursor.line == line for other in others)
        }
        places = self.position.iterators
        pairs = _counterparts([place for place in places if place.line not in late], others)
        if not self._has_jumped:
            pairs.insert(0, (loop, saved.place))

        def pull_forward(variables: dict[str, Any]) -> None:
            if resizes.current is not None and self._top and saved.start:
                resizes.current.recomputed |= objects.variables.set_by_top(self._top, saved.start, variables)  # fmt: skip
            if (pairs or late) and saved.start is not None:
                objects.variables.go_back_to(saved.start, variables, but=saved.stepped)
            for place in (place for place in places if place.line in late):
                pairs.append(
                    (iterators.make(late[place.line], place.line, objects.variables), place)
                )
            for pulled, place in pairs:
                self._replay(pulled, place)

        def revised() -> Position:
            loop.start = objects.variables.revised(saved.start)
            return here()

        verifier = self._training.verifier
        with objects.loading(pull_forward), verifier.checking_loaders(is_marked=True):
            return self._training.resume(0, revised if edit.current else self.position)

    def _rewind_counter(self, loop: Loop, objects: ScriptObjects) -> Mark | None:
        """Give the variables the values with which a loop began, if it may count in them. Return the present ones then.

        The script's own save may have moved such a counter, and loading the snapshot moves it again. Both agree with the
        loop only if that is pulled forward from its beginning.
        """
        if self.goal.start is None or not loop.cursor.may_count_in_variables:
            return None
        own = objects.variables.mark()
        objects.variables.go_back_to(self.goal.start)
        return own

    def _replay(self, loop: Loop, place: Place, *, is_in_round: bool = False) -> tuple[Any, bool]:
        """Call ``Cursor.replay``. Other items than in the lost process are only reported."""
        cursor, verifier = loop.cursor, self._training.verifier
        with _muted(), verifier.checking_loaders(is_marked=True):
            item, differs = cursor.replay(place, is_in_round=is_in_round)
        if differs:
            verifier.differs(
                NotResumed.OTHER_ITEM(
                    number=place.taken, loop=cursor.name, missing=" is missing" * (item is END)
                )
            )
        if item is not END and not loop.is_epochs:
            verifier.fetched_again(cursor.name, cursor.count, item)
        return item, differs


def _counterparts(places: Sequence[Place], loops: Sequence[Loop]) -> list[tuple[Loop, Place]]:
    """Pair the saved iterators with this process's: those from the same line first, and the others in order."""
    free, pairs, unpaired = list(loops), [], []
    for place in places:
        if same := [loop for loop in free if loop.cursor.is_from(place)]:
            free.remove(same[0])
            pairs.append((same[0], place))
        else:
            unpaired.append(place)
    return pairs + list(zip(free, unpaired, strict=False))


class _Mutable:
    """A stream that can be silenced. A wrapper may keep it after the block in which it stood for stdout."""

    def __init__(self, stream: Any) -> None:
        self.stream, self.is_muted = stream, True

    def write(self, text: str) -> Any:
        return len(text) if self.is_muted else self.stream.write(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.stream, name)


@contextmanager
def _muted() -> Iterator[None]:
    """Drop what wrappers print about items that the lost process has printed already."""
    with MEMORY.replaced(sys, "stdout", stream := _Mutable(sys.stdout)):
        try:
            yield
        finally:
            stream.is_muted = False
