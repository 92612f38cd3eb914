"""Keeps the table of a script's variables up to date, from step to step."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from torch import nn

from distroml.runtime.script.inside.state.capture import scalers
from distroml.runtime.script.inside.state.capture.byte_logs import ByteLog
from distroml.runtime.script.inside.state.edits import credentials
from distroml.runtime.script.inside.state.variables.entries import (
    ITERATOR,
    Entry,
    Form,
    Origin,
    Table,
)
from distroml.runtime.script.inside.state.variables.readers import (
    ItemsReader,
    Reader,
    Scan,
    WholeReader,
    allowance,
    obstacle_of,
)
from distroml.runtime.script.inside.state.variables.remakes import remake_of, reopening_of
from distroml.runtime.script.inside.state.variables.top import Top
from distroml.runtime.training.state.values.variables import members, policy
from distroml.runtime.training.state.values.variables.encoding import encode_shell, marshalled
from distroml.runtime.training.state.values.variables.kinds import SCALARS, info_of
from distroml.runtime.training.state.values.variables.search import (
    Found,
    Limits,
    Path,
    Search,
    Variable,
    is_constant,
    spelled,
)

MAX_INLINE_BYTES = 8 * 1024
"""The size up to which a value is stored in the table itself."""
MAX_SHORT_ITEMS = 32
"""The length up to which a container of scalars is sent whole. Other containers are sent as changes."""
MAX_INITIAL_BYTES, MAX_EACH_INITIAL_BYTES = 32 * 2**20, 8 * 2**20
"""The total and per-value size limits for copying values from before the first step.

The copies are needed if a newcomer computes different values. Beyond the limits, only a digest is stored.
"""

IN_LIBRARY = "is inside a library's object that has no state_dict"
_NOTHING = object()


@dataclass(slots=True)
class _Watched:
    """The local tracking state of one variable, in addition to its table entry."""

    reader: Reader | None = None
    constant: object = _NOTHING
    initial: Entry | None = None
    """The variable's last entry from before the first step."""
    array: Callable[[], object] | None = None
    """A weak reference to the array that the variable held before the first step."""


class Watch:
    """A scanner that maintains the table of all variables reachable from a set of roots."""

    def __init__(
        self, ignores: Callable[[object, str], bool], is_plain: Callable[[object], bool]
    ) -> None:
        self.is_replayed: Callable[[object], bool] = lambda value: False
        """Whether a value that cannot be copied is an iterator that a replacement process pulls forward."""
        self.can_restore: Callable[[object], bool] = lambda value: False
        """Whether a value is an iterator that a replacement process can make or move."""
        self.iterators: dict[Path, object] = {}
        """The iterators that this process has made or moved, by the variable that is to hold each, until it does."""
        self.table, self.apart = Table(), policy.Apart(())
        self.logs: dict[Path, ByteLog] = {}
        """The values that are too large for the table."""
        self.risks: dict[Path, str] = {}
        """The changed variables that could not be restored in a replacement process, each with the reason."""
        self.risk_types: dict[Path, type] = {}
        self.risky_packages: set[str] = set()
        """The libraries whose objects have been among the risks."""
        self.late: list[Path] = []
        """The variables in which the last scan found a change that may date from an earlier step."""
        self.changed: list[Path] = []
        """The variables whose contents the last scan found changed."""
        self.unverified: list[Path] = []
        """The variables that the last scan did not compare in full."""
        self.unread: dict[Path, dict[str, Any]] = {}
        """The states of scalers that the last scan has left on their device. Their entries are outdated."""
        self._entering = policy.Entering()
        self.search = Search(
            Limits(
                max_length=policy.MAX_ARRAYS,
                enters=self._entering,
                ignores=lambda owner, name: ignores(owner, name) or policy.is_cache(owner, name),
                is_constant=lambda value: value in self.apart,
                is_plain=is_plain,
            )
        )
        self._watched: dict[Path, _Watched] = {}
        self._keys: dict[Path, list[members.Key]] = {}
        self._costs_us: list[float] = []
        self._initial_bytes = 0
        self._is_plain, self._top, self._ends_top = is_plain, Top(), False

    def scan(
        self,
        roots: Mapping[str, object],
        origin_of: Callable[[Path], Origin],
        *,
        is_thorough: bool = False,
        begins_epoch: bool = False,
        ends_top: bool = False,
    ) -> Found:
        """Scan the variables reachable from ``roots``, update the table, and return the search result.

        ``origin_of`` returns the phase, such as setup or training, to which a variable's change is attributed. A scan
        ``ends_top`` if only the top of a round has run since the last one, which a restart would run again.
        """
        old_homes, self._ends_top = self.search.homes, ends_top
        found = self.search.run(roots)
        homes, apart = found.homes, self.apart
        # The objects that the search has found are encoded as references, not copies.
        scan = Scan(lambda value: apart.key_of(value) or homes.get(id(value)), homes)
        scan.is_thorough, scan.begins_epoch = is_thorough, begins_epoch
        scan.allowance_us, self._costs_us = allowance(self._costs_us), scan.costs_us
        self.late, self.changed, self.unverified, self.unread = [], [], [], {}
        for variable in found.variables:
            path = variable.path
            if path in found.owners and path not in found.listed:
                continue
            if (watched := self._watched.get(path)) is None:
                watched = self._watched[path] = _Watched()
            if watched.constant is (value := variable.value):
                continue
            is_leaf = path not in found.owners and found.homes.get(id(value)) is path
            if is_leaf and watched.reader and watched.reader.is_unchanged(value):
                continue
            origin = origin_of(path)
            if origin == "training" and path[:1] not in self._keys:
                origin = "top"  # its module or class was unreachable in earlier scans
            entry = self._describe(variable, watched, origin, found, scan)
            last = self.table.entries.get(path)
            if entry and not (last and _is_same(last, entry)):
                entry = self._dated(entry, variable, old_homes)
                if ends_top and entry.obstacle:
                    entry = self._top.dated(entry, last, variable, old_homes, found)
                self._record(variable, watched, entry, found)
        self._drop_vanished(found)
        for path in self._top.leftovers(self.table.entries, old_homes, homes) if ends_top else ():
            self.risks[path] = self.table.entries[path].obstacle
        return found

    def root_names(self) -> set[members.Key]:
        """Return the names with which the paths of the last scan begin."""
        return {path[0] for path in self._keys}

    def reader_of(self, path: Path) -> Reader | None:
        watched = self._watched.get(path)
        return watched.reader if watched else None

    def follow(self, path: Path, value: object, lost: Entry) -> None:
        """Make the next scan record a restored variable in the same form as the lost process's entry ``lost``."""
        self._drop(path)
        # The variable exists before this process's first step, but not with a value that it made itself.
        watched = self._watched[path] = _Watched(initial=lost._replace(digest=None, parts=None))
        info = info_of(type(value))
        if lost.form == "contents" and info.kind == "array":
            watched.array = policy.reference_to(value)
        if lost.form != "alias" and info.kind != "constant":
            self.search.homes[id(value)] = path
            if info.kind == "container":
                self._entering.follow(path, value, enters=lost.form == "shell")

    def continue_log(self, path: Path, log: ByteLog) -> None:
        """Append a container's changes to the lost process's log, which the other ranks have."""
        reader = self.reader_of(path)
        if isinstance(reader, ItemsReader) and reader.log and path in self.logs:
            reader.log = self.logs[path] = log

    def _describe(
        self, variable: Variable, watched: _Watched, origin: Origin, found: Found, scan: Scan
    ) -> Entry | None:
        """Return a variable's current entry, or None if it is known to be unchanged."""
        path, value = variable.path, variable.value
        entry = None
        if type(value) in SCALARS:
            if len(data := marshalled(value)) <= MAX_INLINE_BYTES:
                entry = Entry("value", origin, data, [data])
        elif (home := scan.refer(value) or path) != path and not is_constant(value):
            entry = Entry("alias", origin, home)
        elif path not in found.owners and self.can_restore(value):
            entry = Entry("alias", origin, ITERATOR)
        elif self._is_late(watched, origin) and (reopening := reopening_of(value)):
            entry = Entry("value", origin, reopening, [reopening])
        elif path in found.owners:
            is_plain = info_of(type(value)).kind == "library" and self._is_plain(value)
            shell = encode_shell(value, scan.refer, is_plain=is_plain)
            entry = Entry("shell", origin, shell.digest(), [shell.data], obstacle_of(shell))
        if entry is None:
            entry = self._read(variable, watched, origin, scan)
        else:
            watched.reader = None
        watched.constant = value if is_constant(value) else _NOTHING
        if entry and variable.in_library and info_of(type(value)).kind != "generator":
            return entry._replace(parts=None, obstacle=IN_LIBRARY)
        if entry and entry.obstacle and origin == "training":
            remake = remake_of(value, found, self.apart, scan.refer)
            return entry if remake is None else entry._replace(parts=[remake], obstacle="")
        return entry

    def _is_late(self, watched: _Watched, origin: Origin) -> bool:
        """Return whether a value that cannot be copied would be missing in a new process, since a step has made it."""
        is_made_early = watched.initial is not None and bool(watched.initial.obstacle)
        return origin == "training" and not (is_made_early or self._ends_top)

    def _read(
        self, variable: Variable, watched: _Watched, origin: Origin, scan: Scan
    ) -> Entry | None:
        value = variable.value
        form = form_of(value)
        is_known = form == "state" and watched.reader and variable.path in self.table.entries
        if is_known and not variable.in_library and (state := scalers.unread_state(value)):
            self.unread[variable.path] = state
            return None
        cls = ItemsReader if form == "items" else WholeReader
        if (reader := watched.reader) is None or type(reader) is not cls:
            reader = cls(f"'{spelled(variable.path)}'")
        scan.kept_bytes = self._kept_bytes(variable, origin)
        watched.reader = None  # a reader that fails halfway must not be reused
        has_changed = reader.read(state_of(value) if form == "state" else value, scan)
        watched.reader = reader
        if reader.is_late:
            self.late.append(variable.path)
        if not reader.is_verified and type(value) is not nn.Parameter:
            self.unverified.append(variable.path)
        if not has_changed:
            return None
        self.changed.append(variable.path)
        if info_of(type(value)).kind == "array":
            if watched.array and watched.array() is value:
                form = "contents"
            elif origin != "training":
                watched.array = policy.reference_to(value)
        log = reader.log
        parts = list(log.parts) if log and log.size_bytes <= MAX_INLINE_BYTES else None
        return Entry(form, origin, reader.digest, parts, reader.obstacle)

    def _kept_bytes(self, variable: Variable, origin: Origin) -> float:
        if variable.in_library and info_of(type(variable.value)).kind != "generator":
            return 0
        if origin == "training":
            return math.inf
        room_bytes = min(MAX_EACH_INITIAL_BYTES, MAX_INITIAL_BYTES - self._initial_bytes)
        return max(MAX_INLINE_BYTES, room_bytes)

    def _dated(self, entry: Entry, variable: Variable, old_homes: dict[int, Path]) -> Entry:
        """Return ``entry`` with a pre-training origin if its value is an initial one that was reset or moved."""
        path = variable.path
        owners_home = old_homes.get(id(variable.owner), path[:-1])
        for earlier in (path, old_homes.get(id(variable.value), path), (*owners_home, path[-1])):
            initial = self._watched[earlier].initial if earlier in self._watched else None
            if initial and initial.digest == entry.digest:
                return entry._replace(origin=initial.origin if earlier == path else "setup")
        return entry

    def _record(self, variable: Variable, watched: _Watched, entry: Entry, found: Found) -> None:
        path, is_initial = variable.path, entry.origin != "training"
        self._drop_log_and_risk(path)
        if entry.obstacle and entry.form != "shell" and self.is_replayed(variable.value):
            watched.reader = None  # ask again in each scan, since its loop may have ended
            self.table.remove(path)
            return
        if is_initial:
            watched.initial = entry
        if watched.reader and (log := watched.reader.log) and log.size_bytes > MAX_INLINE_BYTES:
            log.need = "if there is room" if is_initial else "unless shared"
            self._initial_bytes += log.size_bytes * is_initial
            self.logs[path] = _without_secrets(log) if is_initial else log
        if entry.obstacle and _is_in_stream(path, found) and not variable.in_library:
            if entry.form != "shell":
                self.table.remove(path)
                return
        elif entry.obstacle and not is_initial:
            self.risks[path], self.risk_types[path] = entry.obstacle, type(variable.value)
            holders = (found.owners.get(path[:end]) for end in range(2, len(path)))
            infos = [info_of(type(value)) for value in (*holders, variable.value)]
            self.risky_packages |= {
                info.package for info in infos if info.kind == "library" and policy.is_watched(info)
            }
        elif entry.form == "state" and not (watched.initial or is_initial):
            self.risks[path] = "is a library's object that a new process would not have made"
        self.table.put(path, entry)

    def _drop_vanished(self, found: Found) -> None:
        for path in self._keys.keys() - found.owners.keys():
            for key in self._keys.pop(path):
                self._drop((*path, key))
        for path, keys in found.listed.items():
            owner, deleted = found.owners[path], []
            has_names = len(path) == 1 or info_of(type(owner)).kind != "container"
            for key in set(self._keys.get(path, ())).difference(keys):
                inner = *path, key
                watched = self._watched.get(inner)
                if (
                    has_names
                    and watched
                    and watched.initial
                    and key not in members.members_of(owner)
                ):
                    deleted.append(key)
                    if self.table.entries.get(inner) != (
                        entry := Entry("deleted", "training", b"")
                    ):
                        self._drop(inner)
                        self._watched[inner] = _Watched(initial=watched.initial)
                        self.table.put(inner, entry)
                else:
                    self._drop(inner)
            self._keys[path] = keys + deleted

    def _drop(self, path: Path) -> None:
        self._drop_log_and_risk(path)
        self._watched.pop(path, None)
        self.table.remove(path)
        self._entering.forget(path)

    def _drop_log_and_risk(self, path: Path) -> None:
        self.risks.pop(path, None)
        self.risk_types.pop(path, None)
        if (log := self.logs.pop(path, None)) and log.need == "if there is room":
            self._initial_bytes = max(0, self._initial_bytes - log.size_bytes)


def form_of(value: Any) -> Form:
    """Return the form in which to copy a value whose members are not tracked individually."""
    info = info_of(type(value))
    if info.kind != "container":
        return "state" if policy.has_state_dict(info) else "value"
    if info.base in (set, frozenset):
        is_long = members.length_of(value) > MAX_SHORT_ITEMS
        return (
            "items" if is_long and is_constant(next(info.base.__iter__(value), None)) else "value"
        )
    if members.length_of(value) > MAX_SHORT_ITEMS:
        return "items"
    values = dict.values(value) if info.base in members.MAPPINGS else info.base.__iter__(value)
    return "value" if SCALARS.issuperset(map(type, values)) else "items"


def state_of(value: Any) -> object:
    """Return the ``state_dict`` of a library's object. If that fails, return the object, which cannot be copied."""
    try:
        return value.state_dict()
    except Exception:
        return value


def _is_same(last: Entry, entry: Entry) -> bool:
    # The digest of an object that a new process makes again says nothing about its options.
    has_other_options = last.form == "shell" and not last.obstacle and last.parts != entry.parts
    return last.digest == entry.digest and last.form == entry.form and not has_other_options


def _without_secrets(log: ByteLog) -> ByteLog:
    """Return the log of a value, or a copy with placeholders if it has credentials, as a copy of the environment does."""
    if log.size_bytes > credentials.MAX_SEARCHED_BYTES:
        return log
    parts = [*map(credentials.withheld, log.parts)]
    return log if parts == log.parts else ByteLog(log.name, parts, log.need)


def _is_in_stream(path: Path, found: Found) -> bool:
    owners = (found.owners.get(path[:end]) for end in range(1, len(path)))
    return any(policy.is_stream(info_of(type(owner))) for owner in owners)
