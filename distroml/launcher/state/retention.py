"""Which states stay in a directory: its owner records the whole ones, pins some, and deletes the others."""

from __future__ import annotations

import shlex
import threading
from collections.abc import Collection
from contextlib import suppress

from distroml.errors import Conflict, StoreError
from distroml.launcher.console import say
from distroml.launcher.state.checks import Directory
from distroml.runtime.checkpoint.kept.folder import StateFolder
from distroml.runtime.checkpoint.kept.format import State, StateName
from distroml.runtime.checkpoint.kept.lease import Lease
from distroml.runtime.checkpoint.kept.survey import Survey


class Committer:
    """The duties that a host has after a save while it owns the directory.

    Args:
        every: the value of ``--keep-every-n-steps``.
    """

    def __init__(self, folder: StateFolder, lease: Lease, every: int | None) -> None:
        self._folder, self._lease, self._every = folder, lease, every
        self.ownership = lease.ownership
        self._listed: State | None = None
        """The state that was listed last, with the ranks that it then lacked."""
        self._pruning: threading.Thread | None = None

    def commit(self, state: State) -> bool:
        """Record a state and begin to prune, if it is whole and this host is the owner, and return whether that is so.

        Raises:
            DistroMLError: the store has failed, or another run has taken over.
        """
        if not self.ownership.is_owner:
            return False
        # A listing has an entry for each rank, so one absent file stands for all.
        if (absent := self.missing(state.name)) and not self._folder.has_rank(state, absent[-1]):
            return False
        self._listed = state._replace(missing=self._folder.missing_from(state))
        if self._listed.missing:
            return False
        self._lease.check()
        if not self.ownership.confirm():
            return False
        note_whole(self._folder, state.name, self._every)
        # Pruning reads a file of each rank, and must not hold up the save that a signal asks for.
        thread = threading.Thread(target=self._prune, args=(self._pruning,), name="state-pruner", daemon=True)  # fmt: skip
        thread.start()
        self._pruning = thread
        return True

    def missing(self, name: StateName) -> list[int]:
        """Return the ranks that a state lacked when ``commit`` last listed it."""
        return self._listed.missing if self._listed and self._listed.name == name else []

    @property
    def is_pruning(self) -> bool:
        return self._pruning is not None and self._pruning.is_alive()

    def wait(self) -> None:
        """Block until the pruning has ended."""
        if self._pruning is not None:
            self._pruning.join()

    def _prune(self, earlier: threading.Thread | None) -> None:
        if earlier is not None:
            earlier.join()
        try:
            self._folder.prune(self._lease.check_owner)
        except Conflict:
            pass  # the new owner prunes after the next save
        except StoreError as error:
            say(f"older states could not be deleted, which the next save tries again. {error.detail}")  # fmt: skip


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
