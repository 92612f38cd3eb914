"""The variables that have changed since training began, as the state of a rank.

A new process runs the script from its top, so it has what never changed. Of the rest, plain data travels. What is too large
for that, or opaque, travels as a summary, and a new process that has something else cannot take over.
"""

from __future__ import annotations

import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from distroml.errors import DistroMLError
from distroml.runtime.script.elastic.snapshots.randomness import Randomness, set_state, state_of
from distroml.runtime.script.in_place.frameworks.shared.variables.libraries import has_state_dict
from distroml.runtime.script.in_place.frameworks.shared.variables.reachable import (
    IN_LIBRARY,
    Ignores,
    Path,
    Reachable,
    Variable,
    is_entered,
)
from distroml.runtime.script.in_place.frameworks.shared.variables.summaries import (
    SCALARS,
    can_change,
    size_of,
    summary,
)
from distroml.runtime.script.in_place.frameworks.shared.variables.watch import Watch
from distroml.runtime.training.state.user_generators import GENERATORS

MAX_BYTES = 8 << 20
"""Of all that travels, in each step and for each rank."""

MAX_NAMED = 5

_VALUE, _CONTENTS, _STATE, _SUMMARY, _GONE = range(5)
"""Another object; the same tensor with other contents; an object's own state; what cannot travel; deleted."""
_Entry = tuple[Path, int, Any]


class NotCarried(DistroMLError):
    """A variable of the lost process has changed, and this process cannot be given its value."""


class Variables:
    """What can be reached from ``roots``, but for the objects that are ``apart`` and the names that it ``ignores``.

    Make it at a line that every process passes with the same values. Those that may differ there can be ``always_sent``.
    """

    def __init__(
        self,
        roots: Callable[[], Mapping[str, object]],
        apart: Callable[[], Iterable[object]] = tuple,
        ignores: Ignores = lambda owner, name: False,
        always_sent: Callable[[Path, object], bool] = lambda path, value: False,
    ) -> None:
        self._walk = lambda: Reachable(roots(), apart(), ignores)
        self._roots, self._always_sent = roots, always_sent
        self._watch: Watch | None = None
        self._restless: set[int] = set()
        self._gone: list[_Entry] = []
        self._summaries: list[_Entry] = []
        self._first: dict[Path, tuple[type, object]] = {}
        self._first_arrays: weakref.WeakValueDictionary[Path, Any] = weakref.WeakValueDictionary()
        self._changed: set[Path] = set()
        self._begin(self._walk().variables)

    def begin_with(self, root: str) -> None:
        """This root has new objects, which a new process makes too: only their changes from now on count."""
        self._first = {path: mark for path, mark in self._first.items() if path[0] != root}
        self._changed = {path for path in self._changed if path[0] != root}
        self._begin({path: one for path, one in self._walk().variables.items() if path[0] == root})

    def _begin(self, variables: dict[Path, Variable]) -> None:
        self._watch = None
        for path, (_, _, value) in variables.items():
            self._first[path] = _mark(value)
            if isinstance(value, Tensor | np.ndarray):
                self._first_arrays[path] = value
            if IN_LIBRARY not in path and self._always_sent(path, value):
                self._changed.add(path)

    def state_dict(self) -> dict[str, list[_Entry]]:
        values = None if self._watch is None else self._watch.values(self._roots())
        entries = [] if values is None else self._entries(values)
        # What cannot travel as a whole may have gained parts that can.
        if values is None or _summaries_in(entries) != self._summaries:
            found = self._walk()
            entries = self._entries([(path, one.value) for path, one in found.variables.items()])
            gone = self._first.keys() - found.variables.keys()
            self._gone = [
                (path, _GONE, None) for path in sorted(gone, key=repr) if path[:-1] in found.holders
            ]
            self._summaries = _summaries_in(entries)
            self._watch = Watch(found, self._restless, self._is_due)
        return {"changed": entries + self._gone}

    def _entries(self, values: list[tuple[Path, Any]]) -> list[_Entry]:
        entries, room = [], MAX_BYTES
        for path, value in values:
            if path in self._changed or self._has_changed(path, value):
                self._changed.add(path)
                how, data, size = self._packed(path, value, room)
                entries.append((path, how, _without_factories(data)))
                room -= size
        return entries

    def _is_due(self, path: Path, value: object) -> bool:
        return path in self._changed or can_change(value) or _state_of(value) is not None

    def load_state_dict(self, state: dict[str, list[_Entry]]) -> None:
        """Raises:
        NotCarried: names the variable.
        """
        if amiss := self.load_what_fits(state):
            name = "', '".join(
                ".".join(str(one) for one in path if not str(one).startswith("#"))
                for path in amiss[:MAX_NAMED]
            )
            raise NotCarried(
                f"'{name}' has changed during training, and cannot be sent to a new process. Numbers, text, tensors, "
                f"arrays and containers of them can, up to {MAX_BYTES >> 20} MiB in all, and a library's object if it has a state_dict"
            )

    def load_what_fits(self, state: dict[str, list[_Entry]]) -> list[Path]:
        """Returns the variables that are still not as they were."""
        entries, found = state["changed"], self._walk()
        self._changed, self._watch = {path for path, _, _ in entries}, None
        amiss = [
            path
            for path, how, data in entries
            if how != _SUMMARY and not _put(found, path, how, data)
        ]
        # This process ran hooks on its way here, which may have changed what the lost one had set back.
        found = self._walk()
        for path, variable in reversed(found.variables.items()):  # parts before what holds them
            if (
                path in self._first
                and path not in self._changed
                and self._has_changed(path, variable.value)
            ):
                kind, first = self._first[path]
                if kind not in SCALARS or not _put(found, path, _VALUE, first):
                    amiss.append(path)
        for path, how, data in entries:
            if how == _SUMMARY and (
                path not in found.variables or _summary(found.variables[path].value) != data
            ):
                amiss.append(path)
        # They will change again, and finding that out would take another walk during the recovery.
        for path in self._changed & found.variables.keys():
            self._restless |= {id(found.variables[path].holder), id(found.variables[path].value)}
        return amiss

    def _has_changed(self, path: Path, value: object) -> bool:
        return path not in self._first or self._first[path] != _mark(value)

    def _packed(self, path: Path, value: Any, room: int) -> tuple[int, Any, int]:
        state = _state_of(value)
        data = value if state is None else state
        size = size_of(data)
        if size is None or size > room or IN_LIBRARY in path:
            return _SUMMARY, _summary(value), 0
        if state is not None:
            return _STATE, state, size
        is_same = value is not None and self._first_arrays.get(path) is value
        return _CONTENTS if is_same or isinstance(value, nn.Parameter) else _VALUE, value, size


def _summaries_in(entries: list[_Entry]) -> list[_Entry]:
    return [one for one in entries if one[1] == _SUMMARY and IN_LIBRARY not in one[0]]


def _state_of(value: Any) -> Any:
    """Of a generator, a loader, or a library's object such as a scheduler; None for any other."""
    kind = type(value)
    if kind in SCALARS:
        return None
    if issubclass(kind, DataLoader):
        # With its first workers it draws their seed from the global generator, and never again.
        return value._iterator is not None if value.persistent_workers else None
    if is_entered(kind) and not issubclass(kind, torch.optim.Optimizer):
        return None
    if issubclass(kind, GENERATORS):
        return state_of(value)
    return value.state_dict() if has_state_dict(kind) else None


def _summary(value: Any) -> bytes:
    state = _state_of(value)
    return summary(value if state is None else state)


def _without_factories(data: Any) -> Any:
    """A ``defaultdict``'s may be a lambda, which cannot be sent; the new process has its own."""
    if type(data) not in (dict, defaultdict):
        return data
    plain = {key: _without_factories(one) for key, one in data.items()}
    factory = getattr(data, "default_factory", None)
    return defaultdict(factory, plain) if factory in (int, float, list, dict, set) else plain


def _mark(value: object) -> tuple[type, object]:
    return type(value), value if type(value) in SCALARS else _summary(value)


def _put(found: Reachable, path: Path, how: int, data: Any) -> bool:
    """Give the variable what the lost process had; whether that was possible."""
    variable = found.variables.get(path)
    if IN_LIBRARY in path:
        return how == _GONE and variable is None
    try:
        if how == _GONE:
            if variable is not None:
                variable.delete()
        elif how == _STATE:
            if variable is None or _state_of(variable.value) is None:
                return False
            if isinstance(variable.value, GENERATORS):
                set_state(variable.value, data)
            elif isinstance(variable.value, DataLoader):
                if data and not _state_of(variable.value):
                    with Randomness({}).preserved():
                        iter(variable.value)
            else:
                variable.value.load_state_dict(data)
        elif variable is None:
            Variable(found.holders[path[:-1]], path[-1], None).assign(data)
        elif not _fill(variable.value, data, how):
            variable.assign(data)
    except (KeyError, IndexError, TypeError):  # its holder is missing, too short, or a tuple
        return variable is not None and _mark(variable.value) == _mark(data)
    return True


def _fill(live: Any, data: Any, how: int) -> bool:
    """Change the object itself, which others may refer to; whether that was possible."""
    if isinstance(live, Tensor) and isinstance(data, Tensor) and how == _CONTENTS:
        if (live.shape, live.dtype) == (data.shape, data.dtype):
            live.data.copy_(data.detach())
        else:
            live.data = data.detach()
    elif (
        isinstance(live, np.ndarray)
        and how == _CONTENTS
        and (live.shape, live.dtype) == (data.shape, data.dtype)
    ):
        live[...] = data
    elif isinstance(live, list | deque) and type(data) is type(live):
        live.clear()
        live.extend(data)
    elif isinstance(live, set) and isinstance(data, set):
        live.clear()
        live.update(data)
    elif isinstance(live, dict) and isinstance(data, dict):
        before, make = dict(live), getattr(live, "default_factory", None)
        live.clear()
        for key, value in data.items():
            inner = before.get(key, make and make()) if isinstance(value, dict) else None
            live[key] = inner if _fill(inner, value, _VALUE) else value
    else:
        return False
    return True
