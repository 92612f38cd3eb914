"""The state of one marked loop while it runs, and what a snapshot holds of it."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from distroml.model.layout.obstacles import NoSnapshot, Obstacle
from distroml.runtime.script.inside.fronts.loops.data.cursor import Cursor, Place
from distroml.runtime.script.inside.fronts.loops.data.recipes import Recipe
from distroml.runtime.script.inside.fronts.loops.options import Options
from distroml.runtime.script.inside.fronts.loops.sites import Site
from distroml.runtime.script.inside.state.edits.lines import Lines
from distroml.runtime.script.inside.state.variables.carried import Mark
from distroml.runtime.training.state.values.variables.search import Path


class RoundStart(NamedTuple):
    """The state with which a round of an outer loop began, apart from weights and other large values."""

    variables: Mark | None
    generators: dict[str, Any]


Top = RoundStart
"""The name by which the saved states of 0.5.0 refer to it."""


class SavedLoop(NamedTuple):
    """A loop that was running when a snapshot was taken."""

    lines: Lines
    rounds: list[tuple[object, ...]]
    """Its ``Loop.rounds``."""
    place: Place
    top: RoundStart | None
    """Its ``Loop.round_start``. Saved states fix this name."""
    start: Mark | None
    stepped: frozenset[Path]


class Position(NamedTuple):
    """Where in its loops a script was when a snapshot was taken."""

    loops: list[SavedLoop]
    """The loops, outermost first. The last one was between two items, and the others were at one."""
    iterators: list[Place]
    """The other marked iterables that had been started."""
    recipes: tuple[tuple[int, Recipe], ...] = ()
    """How to make those of them that were made within a step, each with its line."""


class Arrival(NamedTuple):
    """The first time that a script came to a site, within one round of the marked loop around it."""

    site: Site
    updates: int
    """The number of updates that it had made in that round."""


@dataclasses.dataclass
class LoopProfile:
    """What the script has shown about one site."""

    obstacle: Obstacle | None = None
    """Why a restart could not resume there."""
    trains: bool = False
    stepped: set[Path] = dataclasses.field(default_factory=set)
    """The variables that the loop's body changes. Wrappers may read them, such as the meters that they print."""
    observed_items: int = 0
    """The number of items that were observed for ``stepped``."""


@dataclasses.dataclass(eq=False)
class Loop:
    """One run of a marked loop."""

    cursor: Cursor
    options: Options
    made_after: int
    """The number of updates before the script made it."""
    iterator_id: int
    """The id of the iterator that the script holds."""
    holder: Callable[[], object] = lambda: None
    """A weak reference to the marked iterable, which the script may hold instead."""
    recipe: Recipe | None = None
    """How a restart can make it, if the script has made it within a step."""
    site: Site | None = None
    """Where the script last asked for an item."""
    outer: list[Loop] = dataclasses.field(default_factory=list)
    obstacle: Obstacle | None = None
    """Why a restart could not come to that site again."""
    weights: bytes = b""
    """A digest of the weights with which it began, if it is inside a loop over epochs that is not marked."""
    round_began_after: int = 0
    """The number of updates before its present item."""
    is_resumed: bool = False
    """Whether the lost process had begun its present item."""
    is_plain: bool = False
    """Whether it was tentative, and has turned out not to be marked."""
    unchecked_items: int = 0
    """How many more of its items are expected to continue its numbers, after a resume."""
    round_start: RoundStart | None = None
    start: Mark | None = None
    """The script's variables before its first item."""
    before_body: Mark | None = None
    arrivals: dict[Lines, Arrival] = dataclasses.field(default_factory=dict)
    """The sites inside it that the script has come to in the present round."""

    def is_held_as(self, value: object) -> bool:
        """Return whether ``value`` is what the script takes this loop's items from."""
        return id(value) == self.iterator_id or self.holder() is value

    @property
    def rounds(self) -> list[tuple[object, ...]]:
        """What tells the rounds of the unmarked loops around it apart, in any process."""
        return [*(self.site.values if self.site else ()), (self.weights,)]

    @property
    def is_epochs(self) -> bool:
        return self.options.function == "epochs"

    @property
    def is_at_last_number(self) -> bool:
        """Whether it is over a range, and has given out all of that."""
        numbers = self.cursor.iterable
        return isinstance(numbers, range) and self.cursor.count >= len(numbers)

    @property
    def is_plain_iterator(self) -> bool:
        """Whether the script has passed an iterator that reads no tracked loader, so that only making it again repeats its items."""
        return isinstance(self.cursor.iterable, Iterator) and not self.cursor.trackers


def why_not_reached(site: Site, first: Arrival, *, is_nested: bool) -> Obstacle | None:
    """Return why a restart would not come to ``site`` as it is now, or else None.

    A restart runs the script from its top, or from the top of a round of a marked loop, and resumes when it first arrives.
    """
    for now, then in zip(site.rounds, first.site.rounds, strict=False):
        if now != then:
            return NoSnapshot.UNMARKED_OUTER_LOOP(place=now.place)
    # Marked loops on the way are cut short. A call of ``next`` may follow the update of its step.
    if first.updates > 1 and not (is_nested and site.statement):
        return NoSnapshot.SECOND_MARKED_LOOP(place=site.place)
    return None
