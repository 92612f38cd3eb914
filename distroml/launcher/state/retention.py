"""Which states a run pins, so that they outlast the two newest."""

from __future__ import annotations

import shlex
from collections.abc import Collection
from contextlib import suppress

from distroml.errors import StoreError
from distroml.launcher.console import say
from distroml.launcher.state.checks import Directory
from distroml.runtime.checkpoint.kept.folder import StateFolder
from distroml.runtime.checkpoint.kept.format import StateName
from distroml.runtime.checkpoint.kept.survey import Survey


def is_milestone(step: int, every: int, pins: Collection[StateName]) -> bool:
    """Return whether a state is the first at or after a multiple of ``every`` steps. Few are saved exactly at one."""
    return step >= every and all(pin.step // every != step // every for pin in pins)


def note_whole(folder: StateFolder, name: StateName, every: int | None) -> None:
    """Record that a state has become whole, and pin it if ``--keep-every-n-steps`` asks for that."""
    with suppress(
        StoreError
    ):  # a full disk must still be pruned, and the next state makes up for it
        folder.ledger.note_saved(name)
        if every and is_milestone(name.step, every, folder.ledger.pins()):
            folder.ledger.pin(name)


def take_over(directory: Directory, found: Survey) -> None:
    """Protect the states that a run passes over, and say how to get to any that is further than its own.

    A state that lacks files may be a copy in progress. Pruning would delete what has arrived.
    """
    if found.usable is None:
        return
    ledger, own, given = directory.folder.ledger, found.usable.name, shlex.quote(directory.given)
    for name, flaw in found.lost.items():
        ledger.pin(name)
        say(
            f"the state of step {name.step} cannot be used: {flaw}. The run goes on from step {own.step}. In case it is still "
            f"being copied, it is kept until 'distroml checkpoint unpin {given} --step {name.step}'"
        )
    if ledger.saved() is None:
        ledger.note_saved(own)
    older = (state.name for state in found.states if not state.missing and state.name < own)
    if (step := max((name.step for name in older), default=0)) > own.step:
        say(f"{directory} also has an earlier run's state of step {step}; --state-from {given}@{step} starts from it in a new directory")  # fmt: skip
