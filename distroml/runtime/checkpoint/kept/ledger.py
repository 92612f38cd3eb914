"""The small files in which a state directory remembers what it has held, what must stay, and where it comes from."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

import msgspec
from msgspec import Struct

from distroml.common.decoders import decode_json
from distroml.errors import UNDECODABLE, CorruptCheckpoint, StoreError
from distroml.runtime.checkpoint.kept.format import RUNS, StateName, name_in
from distroml.runtime.storage.stores.interface import (
    CheckpointStore,
    MissingFile,
    create_once,
    exists,
)

UNKNOWN: Final = StateName(0, 0, 0, 0)
"""Stands for a saved state whose name cannot be read."""
_SAVED: Final = f"{RUNS}/saved.json"
_BRANCH: Final = f"{RUNS}/branch.json"
_PINNED, _DOOMED = ".pinned", ".doomed"
_TASK: Final = re.compile(rf"{RUNS}/(\d+)\.task-(\d+)")


class Branch(Struct, frozen=True, kw_only=True):
    """The state that was copied into a new directory."""

    state: StateName
    source: str
    """The absolute path or the URL of the directory that it comes from."""
    given: str
    """That directory as the user has named it, which still fits after the project has moved."""


class Ledger:
    """The notes of one state directory. Each method raises ``StoreError`` if the store fails."""

    def __init__(self, store: CheckpointStore) -> None:
        self._store = store

    def saved(self) -> StateName | None:
        """Return the last state that has been whole here, whether or not it still is."""
        try:
            return decode_json(self._store.read(_SAVED), type=StateName)
        except MissingFile:
            return None
        except UNDECODABLE:
            return UNKNOWN

    def note_saved(self, name: StateName) -> None:
        self._store.put_latest(_SAVED, msgspec.json.encode(name))

    def pins(self) -> set[StateName]:
        """Return the states that must not be deleted. Their files may be missing."""
        paths = (path for path in self._store.list(RUNS) if path.endswith(_PINNED))
        names = (name_in(path.removeprefix(f"{RUNS}/").removesuffix(_PINNED)) for path in paths)
        return set(filter(None, names))

    def pin(self, name: StateName) -> bool:
        """Keep a state from being deleted, or return False if its deletion has begun. It may also have ended."""
        self._store.put_if_absent(_mark(name, _PINNED), [b"This state is never deleted.\n"])
        if is_late := exists(self._store, _mark(name, _DOOMED)):
            self.unpin(name)
        return not is_late

    def unpin(self, name: StateName) -> None:
        self._store.delete(_mark(name, _PINNED))

    @contextmanager
    def dooming(self, name: StateName) -> Iterator[bool]:
        """Yield whether a state may be deleted now.

        This and ``pin`` each write their mark before they look for the other's, so at least one of them gives way.
        """
        with suppress(StoreError):  # a full disk needs the deletion most
            self._store.put_if_absent(_mark(name, _DOOMED), [b"This state is being deleted.\n"])
        yield not exists(self._store, _mark(name, _PINNED))
        self._store.delete(_mark(name, _DOOMED))

    def branch(self) -> Branch | None:
        """Return the state with which the directory has begun, if that was copied from another one."""
        try:
            return decode_json(self._store.read(_BRANCH), type=Branch)
        except MissingFile:
            return None
        except UNDECODABLE:
            raise CorruptCheckpoint(f"{_BRANCH} is damaged; restore or delete it.") from None

    def begin_branch(self, branch: Branch) -> Branch:
        """Record which state is about to be copied here, and return the choice of the first host that has done so."""
        create_once(self._store, _BRANCH, msgspec.json.encode(branch))
        return self.branch() or branch

    def tasks(self, up_to_run: int) -> set[int]:
        """Return the tasks of a job array that have last used the directory. Several can be the hosts of one run."""
        matches = filter(None, map(_TASK.fullmatch, self._store.list(RUNS)))
        uses = [(int(match[1]), int(match[2])) for match in matches if int(match[1]) <= up_to_run]
        last = max((run for run, _ in uses), default=0)
        return {task for run, task in uses if run == last}

    def note_task(self, run: int, task: int) -> None:
        self._store.put_if_absent(f"{RUNS}/{run:04}.task-{task}", [b"A task of a job array.\n"])


def _mark(name: StateName, suffix: str) -> str:
    return f"{RUNS}/{name}{suffix}"
