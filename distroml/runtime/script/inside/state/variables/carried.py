"""A script's variables as part of its rank's state. Each is restored in a replacement process, or reported by name."""

from __future__ import annotations

import os
import re
import time
import zlib
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

from distroml.model.layout.obstacles import NoSnapshot, NotResumed, Obstacle, Obstructed
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.state import resizes
from distroml.runtime.script.inside.state.capture.addresses import Originals
from distroml.runtime.script.inside.state.capture.byte_logs import ByteLog
from distroml.runtime.script.inside.state.capture.optimizers import (
    is_in_snapshot,
    is_users_optimizer,
)
from distroml.runtime.script.inside.state.edits import credentials, edit, schedules, settings
from distroml.runtime.script.inside.state.variables.changes import Changes
from distroml.runtime.script.inside.state.variables.edited import EditedRestoration, Moves
from distroml.runtime.script.inside.state.variables.entries import (
    ITERATOR,
    Entry,
    Origin,
    Table,
    entries_in,
)
from distroml.runtime.script.inside.state.variables.frames import Locals, is_bookkeeping
from distroml.runtime.script.inside.state.variables.process import Processes
from distroml.runtime.script.inside.state.variables.readers import TOO_LARGE
from distroml.runtime.script.inside.state.variables.restoring import Restoration
from distroml.runtime.script.inside.state.variables.watch import Watch, form_of, state_of
from distroml.runtime.training.state.values.variables.decoding import scope_named
from distroml.runtime.training.state.values.variables.encoding import encode
from distroml.runtime.training.state.values.variables.kinds import info_of
from distroml.runtime.training.state.values.variables.members import members_of
from distroml.runtime.training.state.values.variables.native import is_sharded, local_of
from distroml.runtime.training.state.values.variables.policy import Apart, is_stream, reference_to
from distroml.runtime.training.state.values.variables.search import Found, Path, spelled
from distroml.runtime.training.state.values.variables.user_code import globals_of
from distroml.runtime.training.torch_compat import is_of_fsdp

MAX_NAMED = 5
MAX_ATTEMPTS = 3
"""The number of attempts per scan. A scan fails if another thread changes a container during it."""

_ITERATOR_TYPE = re.compile(r"generator|\w*iterator|chain|cycle|enumerate|islice|map|zip")


class NotCarried(Obstructed):
    """A variable of the lost process cannot be restored in this process."""


Mark = tuple[bytes, ...]
"""The small variables at some moment, as the parts of the table's log."""


class Variables:
    """All script variables that are reachable from ``roots``, as a stateful object.

    Create it when the training loop starts, before a checkpoint is loaded.

    Args:
        apart: returns the objects that a newcomer restores by other means, in the same order in every process.
        ignores: returns whether to skip a name of an object, or of a dict of globals.
        epoch: returns a value that changes with each epoch.
        is_replayed: returns whether a value is an iterator that a newcomer pulls forward, and that needs no copy.
        can_restore: returns whether a value is an iterator that a newcomer makes or moves.
        is_plain: returns whether the attributes of a library's object may be restored like the script's own.
    """

    def __init__(
        self,
        roots: Callable[[], Mapping[str, object]],
        apart: Callable[[], Iterable[object]] = tuple,
        ignores: Callable[[object, str], bool] = lambda owner, name: False,
        epoch: Callable[[], object] = lambda: None,
        is_replayed: Callable[[object], bool] = lambda value: False,
        is_plain: Callable[[object], bool] = lambda value: False,
        can_restore: Callable[[object], bool] = lambda value: False,
    ) -> None:
        self._roots, self._apart, self._epoch = roots, apart, epoch
        self._watch = Watch(
            lambda owner, name: (
                ignores(owner, name) or is_of_fsdp(owner, name) or is_in_snapshot(owner, name)
            ),
            is_plain,
        )
        self._watch.is_replayed, self._watch.can_restore = is_replayed, can_restore
        self._optimizers: list[Callable[[], object]] = []
        """Weak references to optimizers of user-defined classes, whose attributes are in no ``state_dict``."""
        self._clock_s = time.monotonic()
        self._last_epoch: object = None
        self.has_marked_loops = False
        """Whether the script could mark an iterator that cannot be restored."""
        self.is_training = self._is_scanned = False
        self.is_used = False
        """Whether this process has made steps that a restoration must undo, or has had stand-ins in its setup."""
        self._failure: Obstacle | None = None
        """Why the last scan is incomplete, if it is."""
        self._unwatched: list[Path] = []
        self._new_functions: set[str] = set()
        """The roots of the present scan that are functions which the last scan did not find running."""
        self._adopted: list[Path] = []
        self._scopes: dict[str, object] = {}
        """The modules and classes that only the lost process had reached, through objects made during training."""
        self._originals = Originals({})
        """The tensors within the variables that are copied whole, such as long lists and a library's objects."""
        self._replaced: dict[Path, list[str]] = {}
        self._revision: tuple[Moves, set[Path]] | None = None
        """The variables that the last restoration into an edited script has found moved, and outdated."""
        if (sources := log.rank().sources) is not None:
            credentials.learn({name: file.text for name, file in sources.files.copy().items()})
        if found := self._scan(lambda path: "top"):
            self._originals = Originals(_copied_whole(found))
            self._note_settings(found)

    def begin_with(self, root: str) -> None:
        """Rescan, treating the new objects under ``root`` as setup that a replacement process repeats by itself."""
        self._scan(lambda path: "setup" if path[0] == root else self._origin(path))

    def note_use(self) -> None:
        """Make the next restoration undo what this process's steps have done."""
        self.is_used = True

    def scan(self, *, is_thorough: bool) -> Changes:
        """Scan the variables for the next ``state_dict``, and return the changes that were detected late.

        With ``is_thorough``, the per-step time budget is ignored, and all changes of contents are returned too.
        """
        before, self._last_epoch = self._last_epoch, self._epoch()
        begins_epoch = self.is_training and before != self._last_epoch
        found = self._scan(self._origin, is_thorough=is_thorough, begins_epoch=begins_epoch)
        if is_thorough and found and resizes.is_possible():
            _note_for_resizes(found, self._watch.table.entries)
        self.is_training = self._is_scanned = True
        return Changes(
            [*map(spelled, self._watch.late)],
            [*map(spelled, self._watch.changed)] if is_thorough else [],
        )

    def state_dict(self) -> dict[str, Any]:
        if not self._is_scanned:
            self.scan(is_thorough=False)
        self._is_scanned, watch = False, self._watch
        log.at_risk("variables", self._risk())
        while watch.risky_packages:
            log.rank().tell_drill("library", watch.risky_packages.pop())
        return {
            "table": watch.table.flush(),
            "logs": dict(watch.logs),
            **({"unread": watch.unread} if watch.unread else {}),
            "replaced": [place for places in self._replaced.values() for place in places],
            "failure": self._failure,
            "unverified": (self._unwatched + watch.unverified)[: MAX_NAMED + 1],
            "pid": os.getpid(),
            "clock_s": self._clock_s,
        }

    def mark(self, *, ends_top: bool = False) -> Mark:
        """Return the present values of the small variables. It ``ends_top`` if only the top of a round has run since the last."""
        self._scan(self._origin, ends_top=ends_top)
        return tuple(self._watch.table.flush().parts)

    def changed_since(self, mark: Mark) -> set[Path]:
        """Return the variables that have changed or appeared since ``mark``, which counts as the start of training."""
        self.is_training = True
        before, now = _entries_at(mark), _entries_at(self.mark())
        return {path for path, entry in now.items() if before.get(path) != entry}

    def set_by_top(self, top: Mark, start: Mark, state: dict[str, Any]) -> set[Path]:
        """Return the variables that this process has set since ``top``, and that the lost one has left alone since ``start``."""
        before, now = _entries_at(top), _entries_at(self.mark())
        first, last = _entries_at(start), _entries_of(state)
        return {
            path
            for path in now.keys() & first.keys() & last.keys()
            if before.get(path) != now[path] and first[path].digest == last[path].digest
        }

    def can_skip_from(self, mark: Mark) -> bool:
        """Return whether a process that has the variables of ``mark`` could get the present ones without running the script."""
        before = _entries_at(mark)

        def is_enough() -> bool:
            return all(
                path in before and before[path].digest == entry.digest
                for path, entry in self._watch.table.entries.items()
                if entry.obstacle and entry.origin == "setup"
            )

        return is_enough() or (self._scan(self._origin) is not None and is_enough())

    def path_of(self, value: object) -> Path | None:
        """Return where the last scan has found an object, if it has."""
        return self._watch.search.homes.get(id(value))

    def value_at(self, path: Path) -> object:
        """Return the present value of a variable, or None if this process lacks it."""
        name, *keys = path
        value = self._all_roots().get(str(name))
        if value is None:
            with suppress(LookupError):
                value = scope_named(str(name))
        for key in keys:
            value = None if value is None else members_of(globals_of(value) or value).get(key)
        return value

    def iterators(self) -> dict[Path, object]:
        """Return the iterators of the last scan for which ``can_restore`` held."""
        entries = self._watch.table.entries.items()
        return {path: self.value_at(path) for path, entry in entries if entry.digest == ITERATOR}

    @contextmanager
    def holding(self, iterators: dict[Path, object]) -> Iterator[None]:
        """Let a restoration within the block put these iterators into their variables."""
        self._watch.iterators = iterators
        try:
            yield
        finally:
            self._watch.iterators = {}

    def go_back_to(
        self, mark: Mark, state: dict[str, Any] | None = None, but: Collection[Path] = ()
    ) -> None:
        """Restore as many variables as possible to another process's ``mark``.

        Args:
            state: a later state of that process. It serves for large values, and for all that is within ``but``.
        """
        later, marked = _entries_of(state) if state else {}, _entries_at(mark)
        large = {
            path for path, entry in marked.items() if entry.parts is None and entry.form != "alias"
        }
        # A dataset's cache must agree with its index of that cache, so both are from one moment.
        mixed = (path for path in large & later.keys() if later[path].digest != marked[path].digest)
        but = {*but, *self._datasets_with(mixed)}
        entries = {
            path: later.get(path, entry) if path in large else entry
            for path, entry in marked.items()
            if not is_within(path, but)
        }
        entries |= {path: entry for path, entry in later.items() if is_within(path, but)}
        self._restore(
            state or {"logs": {}, "replaced": [], "clock_s": self._clock_s, "pid": 0}, entries
        )

    def revised(self, mark: Mark | None) -> Mark | None:
        """Return the lost process's mark as an edited script would have made it, going by the last restoration."""
        if mark is None or self._revision is None:
            return mark
        (moves, outdated), table = self._revision, Table()
        for path, entry in moves.applied_to(_entries_at(mark)).items():
            if path not in outdated:
                table.put(path, entry)
        return tuple(table.flush().parts)

    def load_what_fits(self, state: dict[str, Any]) -> None:
        """Restore as many variables as possible, before the loaders are advanced to their positions."""
        self._restore(state, _entries_of(state))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the script's variables from the lost process's state.

        Raises:
            NotCarried: a required variable cannot be restored, or the scan failed.
        """
        entries = _entries_of(state)
        restoration = self._restore(state, entries)
        if restoration is None or state["failure"]:
            failure: Any = state["failure"] or self._failure
            raise NotCarried(failure)
        if self.is_used:
            restoration.undo_the_rest()
        if restoration.failed:
            first = min(restoration.failed, key=len)
            origin = entries[first].origin if first in entries else "training"
            raise NotCarried(_explained(restoration.failed, origin))
        logs, left_out = state["logs"], []
        if isinstance(restoration, EditedRestoration):
            entries, logs, left_out = (
                restoration.moves.applied_to(entries),
                {},
                restoration.left_out,
            )
        self._continue(restoration, entries, logs)
        for paths, text in (
            (
                self._adopted,
                "the new process takes the lost one's values of {}"
                + "; what it has opened or written under its own stays there"
                * (not log.rank().has_undo_log),
            ),
            (
                () if resizes.current else restoration.differing,
                "the new process keeps its own {}, where the lost one had other values",
            ),
            (left_out, "the changed script has no place for the state's {}"),
            (
                state["unverified"],
                "too large to be compared in full in each step: {}. If only the lost rank had just changed a few elements, that change is lost",
            ),
        ):
            if paths:
                say(f"distroml: {text.format(_named(paths))}")

    def _datasets_with(self, paths: Iterable[Path]) -> Iterator[Path]:
        """Yield the map-style datasets that contain any of these variables."""
        for owner in {path[:end] for path in paths for end in range(2, len(path))}:
            info = info_of(type(self.value_at(owner)))
            if "torch.Dataset" in info.ancestors and not is_stream(info):
                yield owner

    def _note_settings(self, found: Found) -> None:
        if log.rank().sources is None:
            return
        entries = self._watch.table.entries
        for variable in found:
            with suppress(RuntimeError):  # another thread has changed a dict
                credentials.learn_from(variable.path[-1], variable.value)
        for variable in found:
            entry, value = entries.get(variable.path), variable.value
            if schedules.note(variable.path, value):
                continue
            if not entry or entry.obstacle or entry.form not in ("value", "items", "state"):
                continue
            if is_bookkeeping(variable.owner, variable.path[-1]):
                continue
            with suppress(RuntimeError):
                if entry.form == "state":
                    settings.note(variable.path, state_of(value), entry.digest)
                elif not callable(value):
                    settings.note(variable.path, value, entry.digest)

    def _origin(self, path: Path) -> Origin:
        # A newcomer has called a new function too, so its variables need not be those of one process.
        return "training" if self.is_training and path[0] not in self._new_functions else "setup"

    def _scan(self, origin_of: Callable[[Path], Origin], **how: bool) -> Found | None:
        """Scan the variables. On an error, record it and return None rather than fail the script."""
        watch = self._watch
        for _ in range(MAX_ATTEMPTS):
            try:
                if not self.is_training:  # the framework is still making its objects
                    apart = list(self._apart())
                    watch.apart = Apart(apart)
                    self._optimizers = [
                        reference_to(obj) for obj in apart if is_users_optimizer(obj)
                    ]
                    watch.search.forget()
                roots = self._all_roots()
                functions = {name for name, root in roots.items() if type(root) is Locals}
                self._new_functions = functions - watch.root_names()
                found = watch.scan(roots, origin_of, **how)
            except Exception as error:
                self._failure = NoSnapshot.UNREADABLE_VARIABLES(error=error)
                watch.search.forget()
                continue
            if changed := self._originals.roots.intersection(watch.changed):
                values = {variable.path: variable.value for variable in found}
                for path in changed:
                    self._replaced[path] = self._originals.replaced({path: values[path]})
            limits = "max_variables", "max_in_libraries"
            self._unwatched = [
                found.exhausted[limit][:3] for limit in limits if limit in found.exhausted
            ]
            self._failure = None
            if beyond := found.exhausted.get("max_variables"):
                self._failure = NoSnapshot.TOO_MANY_VARIABLES(variable=spelled(beyond))
            return found
        return None

    def _all_roots(self) -> dict[str, object]:
        numbered = enumerate(self._optimizers)
        optimizers = {f"optimizer[{index}]": reference() for index, reference in numbered}
        return {**self._scopes, **self._roots(), **optimizers}

    def _risk(self) -> Obstacle | None:
        if self._failure or not (risks := self._watch.risks):
            return self._failure
        kind = self._watch.risk_types.get(min(risks, key=len), object)
        can_mark = self.has_marked_loops and bool(_ITERATOR_TYPE.fullmatch(kind.__name__))
        return _explained(risks, "training", can_mark=can_mark)

    def _restore(self, state: dict[str, Any], entries: dict[Path, Entry]) -> Restoration | None:
        for name in {str(path[0]) for path in entries} - self._watch.root_names():
            with suppress(LookupError):
                self._scopes[name] = scope_named(name)
        if (found := self._scan(self._origin, begins_epoch=True)) is None:
            return None
        addresses = {*found.homes, *map(id, self._apart())}
        processes = Processes(self._clock_s, state["clock_s"], state["pid"], addresses)
        if edit.current is None:
            restoration = Restoration(self._watch, found, entries, state["logs"], processes)
        else:
            moves = Moves(entries, found)
            entries = moves.applied_to(entries)
            logs = {moves.of(path): byte_log for path, byte_log in state["logs"].items()}
            restoration = EditedRestoration(
                edit.current, moves, self._watch, found, entries, logs, processes
            )
            self._revision = moves, restoration.outdated
        whole = {
            variable.path: variable.value
            for variable in found
            if variable.path in self._originals.roots and variable.path in entries
            if entries[variable.path].form in ("items", "state")
        }
        with self._originals.kept(lambda: whole, state["replaced"]):
            restoration.run()
            whole = {path: restoration.values.get(path) for path in whole}
        for path, value in whole.items():
            if value is not restoration.values.get(path):
                restoration.assign(path, value)
        self._adopted += restoration.adopted
        return restoration

    def _continue(
        self, restoration: Restoration, entries: dict[Path, Entry], logs: dict[Path, Any]
    ) -> None:
        """Continue the lost process's variable table and change logs, so that this process can be replaced too."""
        watch = self._watch
        for path, lost in entries.items():
            own = watch.table.entries.get(path)
            if path in restoration.values and (own is None or own[:3] != lost[:3]):
                watch.follow(path, restoration.values[path], lost)
        self._scan(lambda path: entries[path].origin if path in entries else "setup")
        for path, byte_log in logs.items():
            if byte_log is not None and entries[path][:2] == ("items", "training"):
                watch.continue_log(path, byte_log)
        self.is_training, self._last_epoch = True, self._epoch()


def _note_for_resizes(found: Found, entries: Mapping[Path, Entry]) -> None:
    """Tell the next snapshot which of the script's own variables its loop has set."""
    resizes.variables, resizes.sharded_variable = {}, ""
    for variable in found:
        path, entry = variable.path, entries.get(variable.path)
        if not entry or entry.origin == "top" or entry.form in ("shell", "alias", "deleted"):
            continue
        if is_sharded(value := variable.value) and local_of(value).shape != value.shape:
            resizes.sharded_variable = variable.name if entry.origin == "training" else resizes.sharded_variable  # fmt: skip
        if not variable.in_library and (settings.is_in_script(path) or info_of(type(variable.owner)).is_users):  # fmt: skip
            resizes.variables[path] = zlib.crc32(repr(entry.digest).encode()), entry.origin == "training"  # fmt: skip


def _entries_of(state: dict[str, Any]) -> dict[Path, Entry]:
    """Return the entries of a saved state, with the values that were still on a device when its table was written."""
    entries = entries_in(state["table"])
    for path, value in state.get("unread", {}).items():
        encoded = encode(value)
        entries[path] = Entry("state", "training", encoded.digest(), [encoded.data])
    return entries


def _entries_at(mark: Mark) -> dict[Path, Entry]:
    return entries_in(ByteLog("", mark))


def is_within(path: Path, paths: Container[Path]) -> bool:
    return any(path[:end] in paths for end in range(1, len(path) + 1))


def _copied_whole(found: Found) -> dict[Path, object]:
    return {
        variable.path: variable.value
        for variable in found
        if variable.path not in found.owners and not found.is_alias(variable)
        if form_of(variable.value) in ("items", "state")
    }


def _explained(problems: Mapping[Path, str], origin: Origin, *, can_mark: bool = False) -> Obstacle:
    """Return an obstacle that names the variables, with the advice for the first one."""
    first = min(problems, key=len)
    entry = (
        NoSnapshot.LARGE_VARIABLE if problems[first] == TOO_LARGE else NoSnapshot.OPAQUE_VARIABLE
    )
    if origin != "training" or can_mark:
        entry = NoSnapshot.ITERATOR_VARIABLE if can_mark else NotResumed.OTHER_INITIAL_VALUE
    others = [path for path in problems if path[: len(first)] != first]
    more = f" (nor can {_named(others)} be carried)" if others else ""
    return entry(variable=spelled(first), problem=problems[first] + more)


def _named(paths: Iterable[Path]) -> str:
    names = list(dict.fromkeys(map(spelled, paths)))
    return ", ".join(f"'{name}'" for name in names[:MAX_NAMED]) + " and more" * (
        len(names) > MAX_NAMED
    )
