"""Keeps a copy of each variable that has changed, as of the last step boundary. It needs no other rank."""

from __future__ import annotations

import os
from collections.abc import Iterable
from dataclasses import dataclass

import torch

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.state import guesses
from distroml.runtime.training.state.changes.observed.inventory import Address, Inventory
from distroml.runtime.training.state.changes.observed.marks import QUICK
from distroml.runtime.training.state.changes.observed.packing import (
    NotCopied,
    Packed,
    TooLarge,
    pack,
    unpack,
)
from distroml.runtime.training.state.changes.observed.risks import hook_warning, named
from distroml.runtime.training.state.changes.observed.roles import Role
from distroml.runtime.training.state.changes.places import Places
from distroml.runtime.training.state.train_state import TrainState

MAX_KEPT_BYTES = 4 * 2**20
"""The maximum total size of the copies that are refreshed in every step."""
MAX_FALSE_ALARMS = 4
"""The number of needless scans after which probes are ignored until the next regular scan."""


@dataclass
class Tracked:
    """The initial value, latest copy and tracking status of a variable that has changed."""

    first: Packed | NotCopied
    is_common: bool
    """Whether the variable is already saved with the replicated state."""
    kept: Packed | None = None
    """The value at the last step boundary, or None if it is too large or cannot be copied."""
    mark: object = None
    changes: int = 0
    changes_early: bool = False
    """Whether it was seen to change before ``dist.backward`` while it had no copy."""
    is_too_large: bool = False
    obstacle: str = ""
    """The reason why the value cannot be copied to another process, or '' if it can."""


class Tracker:
    """Tracks and copies the changing variables of one process. No method fails because of their values."""

    def __init__(self) -> None:
        self.tracked: dict[Address, Tracked] = {}
        self.failure = ""
        """The reason why some variables cannot be tracked, or '' if all can."""
        self.inventory = Inventory()
        self._set_up: dict[Address, object] = {}
        """Fingerprints of per-process setup variables, such as an open file and the flag that marks it as open."""
        self._scratch: set[Address] = set()
        self._hooks = self._false_alarms = 0
        self._hooked: list[str] = []
        """The layers and parameters on which steps had left a hook at the last scan."""
        self._has_stepped = self._is_scanned = self._has_warned_of_hooks = False

    def begin(self, places: Places, state: TrainState) -> None:
        """Take an inventory of the variables at the start of a generation."""
        self._device, self.failure = places.adapter.device, ""
        try:
            self.inventory.take(places, state, {*self.tracked, *self._set_up, *self._scratch})
            self._hooks, self._is_scanned = len(self.inventory.hooks()), True
        except Exception as error:
            self.failure = f"{type(error).__name__}: {error}"
        if self.inventory.unsearched:
            self.failure = f"there are too many, such as those in '{self.inventory.unsearched}'"

    def commit_step(self, *, scans: bool) -> None:
        """Record the current values as those of a step boundary.

        Args:
            scans: whether all variables are looked at, and not only the tracked ones and the probes.
        """
        self._is_scanned = False
        if scans:
            self._false_alarms = 0
            self._scan()
        elif self._false_alarms < MAX_FALSE_ALARMS and self.inventory.may_have_changed():
            self._false_alarms += not self._scan()
        if self._hooked and not self._has_warned_of_hooks and self._is_scanned:
            self._has_warned_of_hooks = True
            say(hook_warning(self._hooked))
        self._has_stepped = True
        self.renew_copies(is_thorough=scans)

    def renew_copies(self, *, is_thorough: bool = False) -> None:
        """Refresh the fingerprints and copies of the tracked variables.

        With ``is_thorough``, even variables with an unchanged fingerprint are copied again.
        """
        room_bytes = MAX_KEPT_BYTES
        for address, entry in self.tracked.items():
            if entry.is_common or entry.obstacle:
                continue
            before, entry.mark = entry.mark, self._mark(address)
            entry.changes += before != entry.mark
            # A fingerprint may miss a change, but a value that was set only once, such as a mask, is not worth copying
            # in every step.
            is_due = is_thorough or entry.changes > 1 or before != entry.mark or entry.kept is None
            if is_due and not entry.is_too_large:
                former, entry.kept = entry.kept, self.copy_of(address, room_bytes)
                entry.changes += former is not None and former != entry.kept
                entry.is_too_large = entry.kept is None and not entry.obstacle
            room_bytes -= entry.kept.cost_bytes if entry.kept else 0

    def note_early_changes(self) -> None:
        """Within ``dist.backward``, note which of the variables without a copy the step has changed already."""
        for address, entry in self.tracked.items():
            if entry.is_too_large and not entry.changes_early:
                entry.changes_early = entry.mark != self._mark(address)

    def undo(self) -> None:
        """Roll back to the last step boundary, and warn about variables that cannot be restored."""
        inventory, was_scanned = self.inventory, self._is_scanned
        probed = inventory.probed if self._false_alarms < MAX_FALSE_ALARMS else set()
        unsure = [
            at
            for at, entry in self.tracked.items()
            if entry.is_too_large and entry.mark != self._mark(at)
        ]
        for address in self._scan():
            entry = self.tracked[address]
            if isinstance(entry.first, Packed) and (was_scanned or address in probed):
                entry.kept = None if entry.is_common or entry.obstacle else entry.first
            elif not entry.is_common:
                unsure.append(address)
        self.restore(self.tracked)
        self.renew_copies()
        if unsure:
            say(
                f"distroml: warning: what the interrupted step may have done to {named(unsure)} is not undone."
            )

    def restore(self, addresses: Iterable[Address]) -> None:
        """Restore variables from their copies."""
        for address in addresses:
            if kept := self.tracked[address].kept:
                self.load(address, kept.data)

    def track(self, addresses: Iterable[Address]) -> None:
        """Start tracking variables that another rank has seen change."""
        new = [address for address in addresses if address not in self.tracked]
        roles = self.inventory.roles() if new else None
        for address in new:
            assert roles is not None
            self._add(address, self.inventory.role_of(address, roles))

    def copy_of(self, address: Address, max_bytes: int) -> Packed | None:
        """Serialize a variable's current value. Return None if it exceeds ``max_bytes`` or cannot be serialized."""
        try:
            return pack(self.inventory.read(address), self.inventory.originals, max_bytes)
        except TooLarge:
            return None
        except NotCopied as error:
            if not self.tracked[address].is_common:
                self.tracked[address].obstacle = str(error)
            return None

    def load(self, address: Address, data: bytes) -> None:
        """Restore a variable from packed bytes, or log a warning if that fails."""
        inventory, present = self.inventory, self.copy_of(address, MAX_KEPT_BYTES)
        if present is not None and present.data == data:
            return
        try:
            live = inventory.read(address)
            if (value := unpack(data, inventory.originals, self._device, live)) is not live:
                inventory.write(address, value)
        except Exception as error:
            say(f"distroml: warning: '{address}' cannot be restored: {error}.")

    def _scan(self) -> list[Address]:
        """Begin to track the variables that have changed, and return them."""
        try:
            changed = self.inventory.changed({*self.tracked, *self._scratch})
            before, self._hooks = self._hooks, len(self.inventory.hooks())
            self._hooked = [] if self._has_warned_of_hooks else self.inventory.newly_hooked()
        except Exception as error:
            self.failure = f"{type(error).__name__}: {error}"
            return []
        self._is_scanned = True
        new = [
            address
            for address, role in changed.items()
            if role in (Role.COMMON, Role.UNSAVED)
            and (address not in self._set_up or self._set_up[address] != self._mark(address))
        ]
        for address in new:
            self._add(address, changed[address])
        unsaved = [at for at in new if changed[at] is Role.UNSAVED and at not in self._set_up]
        set_up = self._drop_set_up(unsaved, has_new_hooks=self._hooks > before)
        scratch = [address for address, role in changed.items() if role is Role.SCRATCH]
        self._scratch.update(scratch)
        for addresses, what in (
            (set_up, "the set-up of a process"),
            (scratch, "caches, logs or values of one step"),
        ):
            if addresses:
                text = f"taken for {what}, which may not be restored after a failure: {named(addresses)}"
                guesses.decided(text, text)
        return [address for address in new if address in self.tracked]

    def _drop_set_up(self, new: list[Address], *, has_new_hooks: bool) -> list[Address]:
        """Stop tracking per-process setup variables until they change again, and return their addresses.

        A new process that was given the flag of an open file would never open the file.
        """
        inventory, tracked = self.inventory, self.tracked
        for address in new:
            self.copy_of(address, MAX_KEPT_BYTES)
        resources = [
            at
            for at in new
            if (tracked[at].obstacle or _is_of_host(inventory.read(at))) and inventory.was_empty(at)
        ]
        flags = [at for at in new if type(inventory.read(at)) is bool]
        data = [at for at in new if at not in resources and at not in flags]
        counters = [at for at in data if type(inventory.read(at)) is int]
        with_made = {at.owner for at in resources}
        with_data = {at.owner for at in data if at not in counters} - with_made
        # A flag beside new data, such as a scale taken from the first batch, probably belongs to that data.
        of_data = [at for at in flags if at.owner in with_data]
        sets_up = bool(resources) or has_new_hooks
        for address in [at for at in counters if at.owner in with_made] + of_data * sets_up:
            tracked[
                address
            ].obstacle = "first changed as the process set up a file, a hook or the like"
        flags = [at for at in flags if at not in of_data and (sets_up or not self._has_stepped)]
        for address in (*resources, *flags):
            del tracked[address]
            self._set_up[address] = self._mark(address)
        return [*resources, *flags]

    def _add(self, address: Address, role: Role) -> None:
        self.tracked[address] = Tracked(self.inventory.first_value(address), role is Role.COMMON)

    def _mark(self, address: Address) -> object:
        return self.inventory.originals.mark(self.inventory.read(address), QUICK)


def _is_of_host(value: object) -> bool:
    """Return whether a value names a device or a path, which a new process may not have."""
    return type(value) is torch.device or (type(value) is str and os.path.isabs(value))
