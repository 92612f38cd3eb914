"""Restoring the lost process's variables in a replacement process."""

from __future__ import annotations

import inspect
import os
from types import MethodType
from typing import Any

from torch import Tensor, nn

from distroml.runtime.script.inside.state.capture.addresses import can_take
from distroml.runtime.script.inside.state.capture.byte_logs import ByteLog
from distroml.runtime.script.inside.state.edits import settings, translation
from distroml.runtime.script.inside.state.variables import process
from distroml.runtime.script.inside.state.variables.entries import ITERATOR, Entry
from distroml.runtime.script.inside.state.variables.readers import decode_items
from distroml.runtime.script.inside.state.variables.watch import IN_LIBRARY, Watch
from distroml.runtime.training.state.values.variables import members, native
from distroml.runtime.training.state.values.variables.decoding import decode, fill_array
from distroml.runtime.training.state.values.variables.kinds import info_of
from distroml.runtime.training.state.values.variables.search import Found, Path, is_constant
from distroml.runtime.training.torch_compat import non_persistent_buffers

MISSING = object()


class _Refused(Exception):
    """A variable cannot be restored. The argument is a clause that says why."""


class Restoration:
    """One pass that applies the lost process's entries to the variables of this process.

    Objects are changed in place where possible, because others may refer to them.

    Args:
        found: the result of the scan that ``watch`` has just run in this process.
    """

    def __init__(
        self,
        watch: Watch,
        found: Found,
        entries: dict[Path, Entry],
        logs: dict[Path, ByteLog | None],
        processes: process.Processes,
    ) -> None:
        self.values: dict[Path, Any] = {}
        """The value of each variable after the restoration."""
        self.failed: dict[Path, str] = {}
        """The required variables that could not be restored, each with the reason."""
        self.adopted: list[Path] = []
        """The variables set before the loop that differed, and now have the lost process's values."""
        self.differing: list[Path] = []
        """The variables set before the loop that stay different, such as a pid or parts of a library's client."""
        self._watch, self._found, self._entries, self._logs = watch, found, entries, logs
        self._processes = processes
        self._claimed: dict[int, Path] = {}
        self._members: dict[Path, dict[Any, Any]] = {}
        self._children: dict[Path, list[Path]] = {}
        for path in entries:
            self._children.setdefault(path[:-1], []).append(path)

    def run(self) -> None:
        for path in sorted(self._entries, key=len):
            self._restored(path)
        self.values = {path: value for path, value in self.values.items() if value is not MISSING}

    def undo_the_rest(self) -> None:
        """After ``run``, delete the attributes that only this process's steps have made, and fail on data that still differs."""
        own = self._watch.table.entries
        for variable in self._found:
            path, entry = variable.path, own.get(variable.path)
            if entry is None or variable.in_library:
                continue
            if path in self._entries:
                if path in self.differing and info_of(type(variable.value)).kind == "array":
                    self.failed[path] = "is too large to be copied"
            elif entry.origin != "top" and self._has_named_members(path[:-1], variable.owner):
                members.delete(variable.owner, path[-1])

    def _has_named_members(self, path: Path, owner: object) -> bool:
        """Return whether ``owner`` is still in its place, and the lost process has listed all of its attributes."""
        if self.values.get(path) is not owner or isinstance(owner, members.Scope):
            return False
        is_object = info_of(type(owner)).kind in ("record", "scope")
        return len(path) == 1 or (is_object and self._entries[path].form == "shell")

    def _restored(self, path: Path) -> Any:
        """Restore a variable and the objects that contain it, and return its value."""
        if path in self.values:
            return self.values[path]
        if len(path) == 1:
            return self.values.setdefault(path, self._found.owners.get(path, MISSING))
        owner, entry = self._restored(path[:-1]), self._entries.get(path)
        if path in self.values:
            return self.values[path]
        if path[:-1] not in self._members:
            self._members[path[:-1]] = {} if owner is MISSING else members.members_of(owner)
        live = self.values[path] = self._members[path[:-1]].get(path[-1], MISSING)
        if entry is None or (
            owner is MISSING and (entry.origin != "training" or entry.form == "deleted")
        ):
            return live
        try:
            if owner is MISSING:
                raise _Refused("belongs to an object that the new process lacks")
            self._restore(path, entry, live)
        except Exception as error:  # a library's load_state_dict may raise anything
            self._note_failure(path, entry, error)
            if entry.form == "shell" and not self._is_same(path, entry, live):
                self.values[path] = MISSING
        return self.values[path]

    def _find(self, key: Path | str) -> object:
        target = self._watch.apart.find(key) if isinstance(key, str) else self._restored(key)
        if target is MISSING:
            raise LookupError("it refers to an object that the new process lacks")
        return target

    def _restore(self, path: Path, entry: Entry, live: Any) -> None:
        if entry.form == "deleted":
            if live is not MISSING:
                members.delete(self.values[path[:-1]], path[-1])
            self.values[path] = MISSING
        elif entry.form == "alias":
            is_iterator = entry.digest == ITERATOR
            target = (
                self._watch.iterators.get(path, live) if is_iterator else self._find(entry.digest)
            )
            if target is not live:
                if entry.obstacle:
                    raise _Refused(entry.obstacle)
                self.assign(path, target)
        elif entry.form == "shell":
            self._restore_shell(path, entry, live)
        elif not (self._is_same(path, entry, live) and self._claim(path, live)):
            self._restore_value(path, entry, live)

    def _restore_shell(self, path: Path, entry: Entry, live: Any) -> None:
        if not (self._is_same(path, entry, live) and self._claim(path, live)):
            shell = decode(self._parts(path, entry)[0], find=self._find)
            info = info_of(type(shell))
            if entry.origin == "top" and process.is_of_process(
                path[-1], live, shell, self._processes
            ):
                self.values[path] = MISSING
                return
            if type(live) is type(shell):
                self._members[path] = members.members_of(live)
            if type(live) is not type(shell) or info.base is tuple or not self._claim(path, live):
                self._members.pop(path, None)
                self.assign(path, shell)
            elif info.kind == "container":
                _resize(live, shell)
                del self._members[path]
            elif info.is_layer:
                for table, names in zip(
                    members.tables_of(live), members.tables_of(shell), strict=True
                ):
                    members.set_items(table, [(name, table.get(name)) for name in names])
                members.set_items(non_persistent_buffers(live), [*non_persistent_buffers(shell)])
        # Restoring a member replaces the object, so finish before anything refers to it.
        if _is_immutable(self.values[path]):
            for child in self._children.get(path, ()):
                self._restored(child)

    def _restore_value(self, path: Path, entry: Entry, live: Any) -> None:
        parts = self._parts(path, entry)
        value = (
            decode_items(parts, self._find)
            if entry.form == "items"
            else decode(parts[0], parts[1:], self._find)
        )
        if translation.is_needed_for(parts):
            value = translation.translated(value, self._found.homes)
        if entry.form == "state":
            if "load_state_dict" not in info_of(type(live)).defines:
                raise _Refused("is a library's object that the new process has not made")
            live.load_state_dict(self._revised_state(path, entry, live, value))
            return
        if (revised := self._revised(path, entry, live, value)) is not value:
            self.values[path] = revised
            return
        if (
            type(value) is int
            and value == self._processes.lost_pid
            and "pid" in str(path[-1]).lower()
        ):
            value = os.getpid()  # or the script would conclude that it was forked, and reseed
        elif entry.origin == "top" and live is not MISSING and not self._is_from_step(path):
            if process.is_own_in_any_case(live, value):
                return
            if (value := process.chosen(path[-1], live, value, self._processes)) is live:
                # A library's bookkeeping would be noise, and so would a function that our hooks have wrapped.
                if not (str(path[-1]).startswith("_") or inspect.isroutine(live)):
                    self.differing.append(path)
                return
            own = self._watch.table.entries.get(path)
            if own and own.origin == "top" and not settings.are_alike(live, value):
                self.adopted.append(path)
        if not (
            type(live) is type(value) and self._claim(path, live) and _fill(live, value, entry)
        ):
            self.assign(path, value)

    def _is_from_step(self, path: Path) -> bool:
        """Return whether a step of this process has changed a variable, which is thus no fact about the process."""
        own = self._watch.table.entries.get(path)
        return own is not None and own.origin == "training"

    def _revised(self, path: Path, entry: Entry, live: Any, saved: Any) -> Any:
        """Return ``saved``, which a subclass may have changed, or ``live`` to leave the variable alone."""
        return saved

    def _revised_state(self, path: Path, entry: Entry, live: Any, saved: Any) -> Any:
        """Return the ``state_dict`` that a library's object gets."""
        return saved

    def _parts(self, path: Path, entry: Entry) -> list[bytes]:
        if entry.obstacle:
            raise _Refused(entry.obstacle)
        if entry.parts is not None:
            return entry.parts
        if (log := self._logs.get(path)) is None:
            raise _Refused("is too large to be sent to the other ranks")
        return log.parts

    def _is_same(self, path: Path, entry: Entry, live: object) -> bool:
        """Return whether ``live`` already has the digest and references that the lost process recorded in ``entry``."""
        homes = self._found.homes
        owner = self.values[path[:-1]]
        owners_home = homes.get(
            id(owner), path[:-1] if self._found.owners.get(path[:-1]) is owner else None
        )
        home = self._home_of(live) or (owners_home and (*owners_home, path[-1]))
        own = self._watch.table.entries.get(home) if home and live is not MISSING else None
        if not home or own is None or own.digest != entry.digest:
            return False
        reader = self._watch.reader_of(home)
        references = reader.references.items() if reader else ()
        return all(
            isinstance(key, str) or id(self._restored(key)) == address
            for address, key in references
        )

    def _home_of(self, live: object) -> Path | None:
        return None if is_constant(live) else self._found.homes.get(id(live))

    def _claim(self, path: Path, live: object) -> bool:
        """Claim ``live`` for the variable at ``path``. Return False if it belongs to another variable."""
        home = self._home_of(live)
        if home is None:
            return live not in self._watch.apart
        rival = self._entries.get(home)
        if home != path and (len(home) == 1 or (rival and rival.form not in ("alias", "deleted"))):
            return False
        return self._claimed.setdefault(id(live), path) == path

    def assign(self, path: Path, value: object) -> None:
        """Set a variable, and replace the tuples that contain it."""
        owner = self.values[path[:-1]]
        if _is_immutable(owner):
            if self._entries[path[:-1]].obstacle == IN_LIBRARY:
                raise _Refused(IN_LIBRARY)
            self.assign(path[:-1], members.with_member(owner, path[-1], value))
        else:
            members.assign(owner, path[-1], value)
        self.values[path] = value

    def _note_failure(self, path: Path, entry: Entry, error: Exception) -> None:
        own = self._watch.table.entries.get(path)
        is_data = not entry.obstacle and entry.form in ("value", "items")
        if entry.origin == "top" and (own is None or (own.origin == "top" and not is_data)):
            self.differing += [path] * (own is not None)
        else:
            self.failed[path] = (
                str(error) if isinstance(error, _Refused) else f"cannot be restored ({error})"
            )


def _is_immutable(owner: object) -> bool:
    return type(owner) is MethodType or info_of(type(owner)).base is tuple


def _resize(live: Any, shell: Any) -> None:
    """Resize the container ``live`` to the keys or length of ``shell``, keeping its existing items where they fit."""
    items, wanted = members.items_of(live), members.items_of(shell)
    if info_of(type(live)).base in members.MAPPINGS:
        members.set_items(live, [(key, dict.get(live, key)) for key, _ in wanted])
    else:
        members.set_items(live, items[: len(wanted)] + wanted[len(items) :])


def _fill(live: Any, value: Any, entry: Entry) -> bool:
    """Copy the contents of ``value`` into ``live`` in place, and return whether that was possible."""
    info = info_of(type(live))
    if info.kind == "array":
        is_wanted = entry.form == "contents" or type(live) is nn.Parameter
        # A tensor from before the loop that differs, such as random inputs, may be part of a CUDA graph.
        if entry.origin == "top" and isinstance(live, Tensor):
            is_wanted |= can_take(live, value)
        return is_wanted and fill_array(live, value)
    if info.kind == "generator":
        native.set_generator_state(live, native.generator_state(value))
    elif info.kind == "container" and info.base not in (tuple, frozenset):
        if "maxlen" in info.defines and live.maxlen != value.maxlen:
            return False
        members.set_items(live, members.items_of(value))
    else:
        return False
    for name, attribute in members.attributes_of(value).items():
        members.set_attribute(live, name, attribute)
    return True
