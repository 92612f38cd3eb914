"""The iterators in a script's variables that a restart brings to their positions, although no snapshot can copy them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from distroml.model.layout.obstacles import NotResumed
from distroml.runtime.script.inside.fronts.loops.data import held, passes, recipes
from distroml.runtime.script.inside.fronts.loops.data.held import SavedPass
from distroml.runtime.script.inside.fronts.loops.data.recipes import Recipe
from distroml.runtime.script.inside.fronts.loops.loop import Loop
from distroml.runtime.script.inside.state.loaders.batches import Batches, NotRepeatable
from distroml.runtime.script.inside.state.variables.carried import Variables
from distroml.runtime.training.state.values.variables.search import Path

Marker = Callable[[Iterator[Any], int], tuple[object, Loop]]
"""Marks an iterator as if the script had done so in a line, and returns what the script would hold, and its loop."""


class Iterators:
    """The ``Readers`` of a script with marked loops.

    A restart pulls forward what a marked loop reads. It moves a loader's pass that a variable holds, and makes a marked
    iterator that the lost process made only within a step.
    """

    def __init__(self, loops: Mapping[int, Loop], mark: Marker) -> None:
        self._loops, self._mark = loops, mark
        self._made: dict[int, object] = {}
        """The iterators that ``make`` has made and no variable holds yet, by line."""

    def trackers(self) -> list[Batches]:
        """Return the trackers of the loaders whose passes are under way, in a marked loop or in a variable."""
        of_loops = (tracker for loop in self._running() for tracker in loop.cursor.trackers)
        return [*of_loops, *passes.held_trackers()]

    def mover_of(self, iterator: object) -> object | None:
        """Return the marked loop that a restart would pull ``iterator`` forward with, if any."""
        return next((loop for loop in self._running() if loop.cursor.moves(iterator)), None)

    def can_restore(self, iterator: object) -> bool:
        """Return whether ``saved`` can describe a variable's value."""
        if held.can_save(iterator):
            return self.mover_of(iterator) is None
        return type(iterator).__module__.startswith("distroml.") and bool(self._late(iterator))

    def held(self, variables: Variables) -> dict[Path, object]:
        """Return the iterators that ``saved`` is to describe: those in variables, and those that loaders keep."""
        found = variables.iterators()
        for loader, name, current in passes.kept_by_loaders():
            if (path := variables.path_of(loader)) and self.mover_of(current) is None:
                found[(*path, name)] = current
        return found

    def saved(self, iterator: Any, variables: Variables) -> SavedPass | int:
        """Return the position of a pass, or the line of a marked iterator, whose position is among those of the loops."""
        loop = self._late(iterator)
        return held.saved(iterator, variables) if loop is None else loop.cursor.line

    def restored(self, path: Path, saved: SavedPass | int, variables: Variables) -> object:
        """Return the iterator for the variable at ``path``.

        Raises:
            NotRepeatable: it cannot reach its position.
        """
        if isinstance(saved, SavedPass):
            return held.restored(path, saved, variables)
        return self._made.pop(saved, None) or variables.value_at(path)

    def make(self, recipe: Recipe, line: int, variables: Variables) -> Loop:
        """Make the marked iterator that the lost process made in ``line``, and return its loop.

        Raises:
            NotRepeatable: that has failed.
        """
        try:
            iterator = recipes.made(recipe, variables)
        except Exception as error:  # it is the script's function
            raise NotRepeatable(NotResumed.MISSING_ITERATOR(line=line, error=error)) from error
        self._made[line], loop = self._mark(iterator, line)
        loop.recipe = recipe
        return loop

    def _running(self) -> Iterator[Loop]:
        return (loop for loop in list(self._loops.values()) if not loop.cursor.has_ended)

    def _late(self, iterator: object) -> Loop | None:
        """Return the loop of a marked iterator that was made within a step, and that a restart can make too."""
        loops = (loop for loop in self._running() if loop.recipe is not None)
        return next((loop for loop in loops if loop.is_held_as(iterator)), None)
