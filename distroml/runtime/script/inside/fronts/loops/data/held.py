"""The passes over loaders that a script keeps in its variables, and that no marked loop reads.

Such a pass may be in a prefetcher, behind a method, or made in the first step. A snapshot has its position, and a restart
moves the script's own iterator there, or makes one.
"""

from __future__ import annotations

import itertools
from collections import deque
from typing import Any, NamedTuple

from distroml.model.layout.obstacles import NotResumed
from distroml.runtime.script.inside.fronts.loops.data import passes
from distroml.runtime.script.inside.fronts.loops.data.passes import Pass
from distroml.runtime.script.inside.state import resizes
from distroml.runtime.script.inside.state.edits import edit
from distroml.runtime.script.inside.state.inventory.batches import length_of
from distroml.runtime.script.inside.state.loaders.batches import NotRepeatable
from distroml.runtime.script.inside.state.variables.carried import Variables
from distroml.runtime.training.state.values.variables.search import Path, spelled


class SavedPass(NamedTuple):
    """The position of a pass that a variable holds."""

    loader: Path | None
    """The variable with its loader, if there is one."""
    position: dict[str, Any] | None
    """The tracker's state, or None if the pass is over."""
    length: int | None


def can_save(value: object) -> bool:
    """Return whether ``value`` is a pass that is over, or whose tracker has not gone on to a later one."""
    return type(value) is Pass and (value.has_ended or value.is_current)


def saved(current: Pass, variables: Variables) -> SavedPass:
    """Return the position of a pass for which ``can_save`` holds."""
    current.is_held, tracker = True, current.tracker
    position = None if current.has_ended else tracker.state_dict()
    return SavedPass(variables.path_of(tracker.loader()), position, length_of(tracker.loader()))


def restored(path: Path, lost: SavedPass, variables: Variables) -> object:
    """Return the iterator that the variable at ``path`` is to hold. This changes the states of the random generators.

    Raises:
        NotRepeatable: this process lacks the loader, or that cannot reach the position.
    """
    loader = variables.value_at(lost.loader) if lost.loader else None
    is_kept = loader is not None and path[:-1] == lost.loader  # its attributes are no variables
    own = vars(loader).get(str(path[-1])) if is_kept else variables.value_at(path)
    if type(own) is Pass and loader is None:
        loader = own.tracker.loader()
    if type(own) is not Pass or own.tracker.loader() is not loader:
        if lost.position is None:
            return iter(())
        if loader is None or (own := passes.unopened(loader)) is None:
            raise NotRepeatable(NotResumed.MISSING_LOADER(variable=spelled(path)))
    if is_kept:
        vars(loader)[str(path[-1])] = own
    own.is_held = True
    if lost.position is None:
        own.end()
    elif (share := edit.share_of_batches(lost.length, length_of(loader))) is None:
        own.move_to(lost.position | {"length": lost.length} if resizes.current else lost.position)
    else:
        own.open()
        deque(itertools.islice(own, int(lost.position["progress"]["count"] * share)), maxlen=0)
    return own
