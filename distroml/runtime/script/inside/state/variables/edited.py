"""Restoring the variables of a script that has been edited since its snapshot."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from distroml.runtime.script.inside.state import resizes
from distroml.runtime.script.inside.state.edits import schedules, settings
from distroml.runtime.script.inside.state.edits.edit import Edit
from distroml.runtime.script.inside.state.edits.settings import key_of, plain
from distroml.runtime.script.inside.state.resizes import Resize
from distroml.runtime.script.inside.state.variables.entries import ITERATOR, Entry
from distroml.runtime.script.inside.state.variables.frames import Locals, is_bookkeeping
from distroml.runtime.script.inside.state.variables.restoring import MISSING, Restoration
from distroml.runtime.training.state.values.variables.kinds import info_of
from distroml.runtime.training.state.values.variables.search import Found, Path


class Moves:
    """The variables that are in another function now, since one was renamed, added or inlined."""

    def __init__(self, entries: Mapping[Path, Entry], found: Found) -> None:
        scopes = {path[0]: owner for path, owner in found.owners.items() if len(path) == 1}
        saved = {path[0] for path in entries}
        new = {root: scope for root, scope in scopes.items() if root not in saved}
        functions = {root: scope.names for root, scope in new.items() if type(scope) is Locals}
        self._targets: dict[Path, Path] = {}
        for path in (path for path in entries if len(path) == 2):
            root, name = path
            is_gone = "()" in str(root) and root not in scopes
            if not (is_gone or root == "__main__" or "()" in str(root)):
                continue
            places = [function for function, names in functions.items() if name in names]
            if is_gone:  # it may have been inlined
                own = (root for root, scope in scopes.items() if type(scope) is Locals)
                places = places or [other for other in own if name in scopes[other].names]
                places = places or ["__main__"] * (name in scopes.get("__main__", ()))
            elif entries[path].origin != "training" and name in scopes.get(root, ()):
                continue
            taken = self._targets.values()
            free = [
                target
                for target in ((place, name) for place in places)
                if target not in entries and target not in taken
            ]
            if free:
                self._targets[path] = free[0]

    def of(self, path: Path) -> Path:
        """Return the present path of a variable of the snapshot."""
        return (*self._targets[path[:2]], *path[2:]) if path[:2] in self._targets else path

    def applied_to(self, entries: Mapping[Path, Entry]) -> dict[Path, Entry]:
        return {
            self.of(path): entry._replace(digest=self.of(entry.digest))
            if entry.form == "alias" and type(entry.digest) is tuple
            else entry
            for path, entry in entries.items()
        }


class EditedRestoration(Restoration):
    """A restoration that leaves alone what the edit has changed, and does not bring back what it has removed.

    Args:
        rest: the arguments of ``Restoration``, with the present paths.
    """

    def __init__(self, edit: Edit, moves: Moves, *rest: Any) -> None:
        super().__init__(*rest)
        self._edit, self.moves = edit, moves
        self.outdated: set[Path] = set()
        """The variables whose entries do not apply to the edited script."""
        self.left_out: list[Path] = []
        """The outdated variables that training had changed."""
        self._made: set[Path] = set()
        """The objects that come from the snapshot, and so need all of their members."""

    def _find(self, key: Path | str) -> object:
        return super()._find(key if isinstance(key, str) else self.moves.of(key))

    def _restore(self, path: Path, entry: Entry, live: Any) -> None:
        if path[:-1] not in self._made and entry.form != "deleted":
            if live is MISSING and entry.origin == "top":
                self._leave_out(path, entry)
                return
            if live is not MISSING and self._stays(path, entry, live):
                self._hold(path)
                return
        is_dict = entry.form == "shell" and type(live) is dict
        added = self._added_to(path, live) if is_dict else {}
        super()._restore(path, entry, live)
        if self.values[path] is not live and entry.form == "shell":
            self._made.add(path)
        elif added and self.values[path] is live:
            live.update(added | live)

    def _stays(self, path: Path, entry: Entry, live: object) -> bool:
        """Return whether a variable keeps its value, if that can be decided without the saved one."""
        if resizes.current is not None and self._is_of_this_rank(resizes.current, path, live):
            return True
        if entry.origin == "training":
            is_own = self._edit.is_extra_rank and info_of(type(live)).kind == "generator"
            return is_own and self._edit.differs(path, settings.noted.get(path))
        own = self._watch.table.entries.get(path)
        if entry.digest == ITERATOR or (own is not None and own.digest == entry.digest):
            return False
        if entry.form != "shell" and callable(live):  # the digest of a function has its line
            return True
        if entry.obstacle or is_bookkeeping(self.values[path[:-1]], path[-1]):
            return True
        if entry.parts is None and self._logs.get(path) is None and entry.form != "alias":
            self.differing += [path] * self._edit.may_leave_out  # only its digest was kept
            return self._edit.may_leave_out
        if entry.form == "alias" and isinstance(entry.digest, str):
            return True  # the numbers of the weights shift if a model is added
        return entry.form in ("alias", "shell") and entry.origin == "top"

    def _is_of_this_rank(self, resize: Resize, path: Path, live: object) -> bool:
        """Return whether a new rank has come to its own value of a variable on its way to the snapshot."""
        if (id(self.values[path[:-1]]), path[-1]) in resize.advanced:
            resize.recomputed.add(path)
            return True
        is_share = resize.old_ranks == 1 and settings.extent(live) is not None
        return path in resize.recomputed and (is_share or path in resize.differing)

    def _revised(self, path: Path, entry: Entry, live: Any, saved: Any) -> Any:
        if path[:-1] in self._made or live is MISSING:
            return saved
        return self._merged(path, entry, live, saved)

    def _revised_state(self, path: Path, entry: Entry, live: Any, saved: Any) -> Any:
        if path in schedules.noted or type(saved) is not dict:  # a schedule is renewed as a whole
            self._edit.overridden.add(key_of(path))
            return saved
        return self._merged(path, entry, live.state_dict(), saved)

    def _merged(self, path: Path, entry: Entry, live: Any, saved: Any) -> Any:
        if not (issubclass(type(live), dict) and type(saved) is type(live)):
            setting = plain(saved)
            if setting != settings.OPAQUE and setting == plain(live):
                return saved
            # Training may have changed other keys of the same dict.
            is_initial = entry.origin != "training" or (
                path not in self._entries and self._edit.before.get(key_of(path), self) == setting
            )
            if not (is_initial and self._edit.holds(path, saved, live)):
                self._edit.overridden.add(key_of(path))
                return saved
            self._hold(path)
            return live
        own, items = dict(dict.items(live)), {}
        for key, value in dict.items(saved):
            if key in own:
                items[key] = self._merged((*path, key), entry, own[key], value)
            elif entry.origin != "top":
                items[key] = value
        added = own if entry.origin == "top" else self._added_to(path, own)
        items |= {key: value for key, value in added.items() if key not in items}
        if items.keys() != dict.keys(saved):
            self.outdated.add(path)
        for key in dict.keys(saved) - items.keys():
            info_of(type(saved)).base.__delitem__(saved, key)
        for key, value in items.items():
            info_of(type(saved)).base.__setitem__(saved, key, value)
        return saved

    def _added_to(self, path: Path, live: dict[Any, Any]) -> dict[Any, Any]:
        return {key: value for key, value in live.items() if self._edit.has_added((*path, key))}

    def _hold(self, path: Path) -> None:
        while path not in self._entries:
            path = path[:-1]
        self.outdated.add(path)

    def _leave_out(self, path: Path, entry: Entry) -> None:
        self.outdated.add(path)
        if entry.origin == "training" and not any(path[: len(out)] == out for out in self.left_out):
            self.left_out.append(path)

    def _note_failure(self, path: Path, entry: Entry, error: Exception) -> None:
        if not self._edit.may_leave_out:
            super()._note_failure(path, entry, error)
        elif entry.origin == "training":
            self._leave_out(path, entry)
