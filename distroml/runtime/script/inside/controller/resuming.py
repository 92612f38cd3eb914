"""How a framework's training finds its memory snapshot, and what of it the snapshot holds."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

from distroml.model.layout.obstacles import NotResumed, Obstacle
from distroml.runtime.script.inside.restore.rollback.blobs.tensors import State
from distroml.runtime.script.inside.restore.rollback.training import Training
from distroml.runtime.script.inside.state import resizes
from distroml.runtime.script.inside.state.edits import schedules
from distroml.runtime.script.inside.state.inventory import Inventory
from distroml.runtime.script.inside.state.variables.changes import Changes

OwnSave = Callable[[], int]
"""Returns the step of the checkpoint that the script has asked to resume from, or 0."""
may_be_marked = False
"""Whether the framework's loop is the script's own, which may turn out to be marked."""
keeps_batch = False
"""Whether its front would keep the global batch on another number of ranks."""
why_not_resized: Obstacle | None = None
tallies: Callable[[], tuple[float, ...]] = tuple
"""Returns what this rank has added up for a later sum over all ranks, such as the losses since the last log."""
old_sums: tuple[float, ...] = ()
"""The sums of those over the ranks of the selected snapshot, if it is of another number."""


class Place(NamedTuple):
    """The position of a snapshot. It is stored as a plain tuple, so that a saved state does not name this class."""

    boundary: int
    """The number of step boundaries passed across all restarts."""
    position: Any
    decisions: list[bytes]
    """The results of ``controller.recovery.decide`` before the first step, such as the folder for logs."""
    tallies: tuple[float, ...] = ()


def place_of(boundary: int, position: Any, decisions: list[bytes]) -> Callable[[], tuple[Any, ...]]:
    """Return a function for the position of a snapshot, since reading the tallies may wait for a device."""
    return lambda: tuple(
        Place(boundary, position, decisions, tallies() if resizes.is_possible() else ())
    )


def state_of(
    inventory: Inventory, on_scan: Callable[[Changes], None] = lambda changes: None
) -> State:
    """Return what snapshots hold of an inventory. Replay later adds parts to the original, which are left out."""
    for name, part in inventory.own.items():
        schedules.note(("__main__", name), part)
    return State(replace(inventory, on_scan=on_scan))


def declare_resizes(training: Training) -> None:
    """Tell a training what its front would make of another number of ranks."""
    if why_not_resized is not None:
        training.refuse_resizes(why_not_resized)
    elif keeps_batch:
        training.set_keeper("accumulation")


def recover(training: Training, own_save: OwnSave) -> Place | None:
    """Select the snapshot to resume from, unless the script is about to load a later save of its own.

    If a marked loop has taken the snapshot and may follow, the training is closed.
    """
    global old_sums
    training.verifier.watch_loaders()
    declare_resizes(training)
    may_lag = training.keeps_state or training.may_resize
    training.recover(training.agree(_step_of(own_save), min) if may_lag else 0)
    if training.label is None:
        return None
    if not training.is_of_framework:
        if may_be_marked:
            training.put_back()
        else:
            training.drop(NotResumed.ANOTHER_LOOP(step=training.label.step))
        return None
    place, old_sums = Place(*training.position()), ()
    if resizes.current is not None:
        old_sums = training.agree(
            _summed([Place(*old).tallies for old in training.old_positions()]), _summed
        )
    return place._replace(decisions=[]) if training.is_branch else place


def _summed(rows: list[tuple[float, ...]]) -> tuple[float, ...]:
    return tuple(map(sum, zip(*filter(None, rows), strict=False)))


def _step_of(own_save: OwnSave) -> int:
    # The framework reports a missing or damaged checkpoint, if it comes to loading it.
    with suppress(Exception):
        return own_save()
    return 0
