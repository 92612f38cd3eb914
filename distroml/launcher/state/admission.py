"""Whether a run may start with what its state directory holds."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import NamedTuple

from distroml.errors import StoreError
from distroml.launcher.cluster import Ended
from distroml.launcher.console import USAGE_EXIT
from distroml.launcher.state import changes
from distroml.runtime.checkpoint.kept import lease
from distroml.runtime.checkpoint.kept.folder import DAMAGE, StateFolder
from distroml.runtime.checkpoint.kept.format import State
from distroml.spec.frameworks.torchrun import Line

AFRESH = "To start afresh, name another --state-dir, or delete this one."


class Admitted(NamedTuple):
    """A state directory that a run may use."""

    folder: StateFolder
    state: State | None
    """The newest whole state in it."""


def admit(line: Line) -> Admitted:
    """Open the line's state directory.

    Raises:
        Ended: the run has finished, or another command has used the directory, and the user has not confirmed that.
        StoreError: it cannot be read.
    """
    given = line.extra["state_dir"]
    try:
        folder = StateFolder(
            given if "://" in given else os.path.abspath(os.path.expanduser(given))
        )
        folder.store.health()
        state = next(iter(folder.whole_states()), None)
        has_finished = lease.has_finished(folder.store)
        change = state and _change_in_arguments(folder, state, arguments_of(line))
    except StoreError as error:
        raise StoreError(f"--state-dir {given} cannot be used. {error.detail}") from None
    if state and change:
        _refuse_unless_accepted(line, state, change)
    if has_finished and not (state and line.extra.get("accept_changes")):
        raise Ended(
            0,
            f"the run in --state-dir {given} has finished, so nothing is started. To train on from its last state, add --accept-changes. {AFRESH}",
        )
    return Admitted(folder, state)


def check_ranks(line: Line, admitted: Admitted, rank_counts: range) -> None:
    """Raise ``Ended`` if the state is of another number of ranks, and the user has not confirmed that."""
    if admitted.state and (change := changes.in_ranks(admitted.state.rank_count, rank_counts)):
        _refuse_unless_accepted(line, admitted.state, change)


def arguments_of(line: Line) -> list[str]:
    """Return the script and its arguments as they are stored, which is in valid Unicode."""
    words = line.script, *line.script_args
    return [os.fsencode(word).decode(errors="backslashreplace") for word in words]


def _change_in_arguments(folder: StateFolder, state: State, own: list[str]) -> str:
    kept = []
    for rank in range(state.rank_count):  # hosts may have different arguments
        with suppress(*DAMAGE):  # the ranks report it
            kept.append(folder.open(state, rank).header.origin.arguments)
        if own in kept:
            break
    return changes.in_arguments(kept or [own], own)


def _refuse_unless_accepted(line: Line, state: State, change: str) -> None:
    if not line.extra.get("accept_changes"):
        raise Ended(
            USAGE_EXIT,
            f"--state-dir {line.extra['state_dir']} has the state of step {state.name.step} of another command: "
            f"{change}. To continue from it anyway, add --accept-changes. {AFRESH}",
        )
