"""Finds Python state in user code, such as attributes, globals and closures, that checkpoints do not save.

Comparing this state before and after a call shows whether the call might behave differently in a replacement process.
"""

from __future__ import annotations

import itertools
import operator
import pickle
import random
import sys
from collections import Counter, deque
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import suppress
from functools import partial
from types import (
    CellType,
    FunctionType,
    GeneratorType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, NamedTuple

import numpy as np
import torch

from distroml.runtime.training.state import guesses
from distroml.runtime.training.state.values.seeding import keep_generators
from distroml.runtime.training.state.values.user_generators import GENERATORS, MAX_ELEMENTS
from distroml.runtime.training.state.values.variables.kinds import info_of
from distroml.runtime.training.state.values.variables.members import assign
from distroml.runtime.training.state.values.variables.search import (
    Limits,
    Variable,
    View,
    variables,
)
from distroml.runtime.training.state.values.variables.user_code import globals_of, is_user_code

MAX_OBJECTS = 20_000
"""The maximum number of objects that one search enters. The user's own objects come first."""
MAX_NAMES = 4096
"""The maximum number of attributes per object, and of elements per library collection, to inspect."""
MAX_LIBRARY_DEPTH = 6
"""The number of nested library objects to search through, for example to find a transform in a pipeline."""
MAX_COMPARED = 1024
"""The number of leading array elements that are compared to detect a change."""

_SCALARS = (int, float, complex, str, bytes, np.generic, type(None))
_COLLECTIONS = (dict, list, tuple, deque, set)
_COUNTING: tuple[type, ...] = (
    itertools.count,
    type(iter([])),
    type(iter(())),
    type(iter(range(0))),
)

Path = tuple[object, ...]
Read = Callable[[], Any]


class Place(NamedTuple):
    """A variable found by a search, with its value at that time and a callback that reads it again."""

    name: str
    """The variable's name in messages, which also keys the seed of a generator."""
    read: Read
    value: Any
    mark: object
    """A fingerprint that is equal for equal contents, or None for objects that only hold other variables."""
    owner: Any

    def restore(self, path: Path) -> None:
        """Rebind the variable to its recorded object. In-place changes, such as to an iterator, are not undone."""
        key = path[-1][1] if isinstance(path[-1], tuple) else path[-1]
        if isinstance(key, str | int) and self.read() is not self.value:
            with suppress(IndexError):  # its list has become shorter
                assign(globals_of(self.owner) or self.owner, key, self.value)


Places = dict[Path, Place]


class _Found(NamedTuple):
    name: str
    value: Any
    depth: int
    """The number of library objects on the path since the last user object."""


class Kept:
    """Searches the variables that an adapter's code can reach, without running user code.

    Args:
        is_array: whether a value is an array of the framework's, with known numbers.
    """

    def __init__(self, adapter: object, is_array: Callable[[Any], bool]) -> None:
        self._adapter, self._is_array = adapter, is_array
        self._seeded = Counter[str]()

    def places(self, owners: Mapping[str, object]) -> Places:
        """Return the variables reachable from the adapter and the named objects in ``owners``, by path.

        Inside library objects, only random generators are included.
        """
        roots = {"adapter": self._adapter, **owners}
        places: Places = {}
        holders = {id(root): _Found(name, root, 0) for name, root in reversed(roots.items())}

        def depth_in(variable: Variable) -> int:
            return _depth_in(holders[id(variable.value)])

        def members(variable: Variable) -> Iterator[tuple[object, object]]:
            if (depth := depth_in(variable)) > MAX_LIBRARY_DEPTH:
                return
            for key, name, read in _variables(holders[id(variable.value)], is_own=depth == 0):
                kind = type(value := read())
                if depth == 0 or issubclass(kind, GENERATORS):
                    places[*variable.path, key] = Place(
                        name, read, value, self._mark(value), variable.value
                    )
                if not issubclass(kind, (*_SCALARS, np.ndarray)) and id(value) not in holders:
                    holders[id(value)] = _Found(name, value, depth)
                    yield key, value

        view = View(
            members, max_entered=MAX_OBJECTS, is_library=lambda variable: depth_in(variable) > 0
        )
        for path in variables(roots, Limits(sys.maxsize, view=view)).exhausted.values():
            guesses.decided(
                "search for state in Python",
                f"The search for state in Python ended after {MAX_OBJECTS:,} objects, within the {path[0]}. Generators and "
                "counters that lie deeper are not noticed.",
            )
        return places

    def seed_generators(self, places: Places) -> None:
        """Register generators for seeding, including those in closures, classes and slots that the runtime misses."""
        for place in places.values():
            if issubclass(type(place.value), GENERATORS):
                self._seeded[place.name] += 1  # the name keys the seed, and several may have it
                keep_generators(**{f"{place.name}/{self._seeded[place.name]}": place.value})

    def is_array(self, value: Any) -> bool:
        return issubclass(type(value), np.ndarray | torch.Tensor) or self._is_array(value)

    def is_replaced(self, place: Place) -> bool:
        """Return whether a variable was rebound to a different value. This is cheap, and misses in-place changes."""
        now = place.read()
        return now is not place.value and self._mark(now) != place.mark

    def _mark(self, value: Any) -> object:
        kind = type(value)
        if issubclass(kind, float | complex | np.generic):
            return repr(value)  # NaN is not equal to itself
        if issubclass(kind, _SCALARS):
            return (value,)
        if issubclass(kind, np.ndarray):
            return value.shape, np.asarray(value).flat[:MAX_COMPARED].tobytes()
        if issubclass(kind, GENERATORS):
            return _state_of(value)
        return repr(value) if self.is_array(value) else None


def _depth_in(found: _Found) -> int:
    """Return how many library objects deep an object's variables are, or 0 if they belong to the user."""
    value, kind = found.value, type(found.value)
    module: object = kind.__module__
    if issubclass(kind, ModuleType):
        module = _attributes(value).get("__name__")
    elif kind is FunctionType:
        module = value.__globals__.get("__name__")
    elif kind is GeneratorType:
        module = value.gi_frame and value.gi_frame.f_globals.get("__name__")
    elif issubclass(kind, type):
        module = value.__module__
    if isinstance(module, str) and is_user_code(module):
        return 0
    if issubclass(kind, ModuleType | type):
        return MAX_LIBRARY_DEPTH + 1
    is_plain = issubclass(kind, (*_COLLECTIONS, *_COUNTING, SimpleNamespace, partial))
    return 0 if is_plain and found.depth == 0 else found.depth + 1


def changed(before: Places, after: Places, ignored: Container[Path] = ()) -> list[Path]:
    """Return the paths in both searches whose contents differ, except those under an ``ignored`` path."""
    return [
        path
        for path, place in before.items()
        if path in after and after[path].mark != place.mark and not is_within(path, ignored)
    ]


def is_within(path: Path, paths: Container[Path]) -> bool:
    """Return whether ``path`` is at or under one of ``paths``. A collection's length covers all its elements."""
    return any(path[:end] in paths or (*path[:end], len) in paths for end in range(len(path) + 1))


def _variables(found: _Found, *, is_own: bool) -> Iterator[tuple[object, str, Read]]:
    """Yield the key, the name and a reader of each member. Names and their order key the seeds of generators, and must not change."""
    value, kind, name = found.value, type(found.value), found.name
    if issubclass(kind, _COLLECTIONS):
        yield from _elements(value, name, MAX_ELEMENTS if is_own else MAX_NAMES)
    elif kind is itertools.count:
        yield next, name, partial(repr, value)
    elif kind in _COUNTING:
        yield next, name, partial(operator.length_hint, value)
    elif kind is GeneratorType and is_own:
        yield from _named(dict(value.gi_frame.f_locals), f"{value.__name__}'s ")
    elif kind is FunctionType:
        for free, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
            yield (CellType, free), f"{value.__name__}'s {free}", partial(_content, cell)
        if is_own:
            yield ModuleType, name, partial(sys.modules.get, value.__globals__["__name__"])
    for special in _SPECIAL.get(kind, ()):
        yield special, name, partial(getattr, value, special)
    if issubclass(kind, type):
        yield "__bases__", name, partial(getattr, value, "__bases__")
    elif is_own:
        yield type, name, partial(type, value)
    owner = value.__name__ if issubclass(kind, ModuleType | type) else kind.__name__
    attributes = _attributes(value)
    yield from _named(attributes, f"{owner}.")
    if attributes and not issubclass(kind, ModuleType):
        yield vars, f"the attributes of {owner}", attributes.__len__
    for slot in info_of(kind).slots.values():
        yield slot.__name__, f"{owner}.{slot.__name__}", partial(_in_slot, slot, value)


_SPECIAL: dict[type, tuple[str, ...]] = {
    FunctionType: ("__defaults__", "__kwdefaults__"),
    MethodType: ("__self__", "__func__"),
    partial: ("func", "args", "keywords"),
    staticmethod: ("__func__",),
    classmethod: ("__func__",),
}
"""The special attributes through which callables refer to other objects."""


def _elements(collection: Any, name: str, most: int) -> Iterator[tuple[object, str, Read]]:
    """Yield the key, name and reader of a collection's length and of its first ``most`` elements.

    This bypasses overridden methods, and copies the keys because a prefetching thread may change the collection.
    """
    base: Any = next(cls for cls in _COLLECTIONS if issubclass(type(collection), cls))
    yield len, name, partial(base.__len__, collection)
    if base is not set:
        keys = list(itertools.islice(base.__iter__(collection), most))
        for key in keys if base is dict else range(len(keys)):
            shown = repr(key) if isinstance(key, str | int) else "..."
            yield (dict, key), f"{name}[{shown}]", partial(_element, base, collection, key)


def _element(base: Any, collection: Any, key: object) -> object:
    try:
        return dict.get(collection, key) if base is dict else base.__getitem__(collection, key)
    except IndexError:
        return None


def _named(table: Mapping[str, Any], prefix: str) -> Iterator[tuple[object, str, Read]]:
    for name in list(table)[:MAX_NAMES]:
        # Python's own, such as the record of warnings that were shown, are no state of the user's.
        if not str(name).endswith("__") or type(table.get(name)) is FunctionType:
            yield name, f"{prefix}{name}", partial(table.get, name)


def _attributes(value: object) -> Mapping[str, Any]:
    with suppress(AttributeError, TypeError):
        table = (
            vars(value)
            if issubclass(type(value), type)
            else object.__getattribute__(value, "__dict__")
        )
        if isinstance(table, Mapping):
            return table
    return {}


def _in_slot(slot: MemberDescriptorType, owner: object) -> object:
    with suppress(AttributeError):  # it has no value yet
        return slot.__get__(owner)
    return None


def _content(cell: CellType) -> object:
    with suppress(ValueError):  # it has no value yet
        return cell.cell_contents
    return None


def _state_of(generator: Any) -> object:
    if isinstance(generator, torch.Generator):
        return generator.get_state().numpy().tobytes()
    if isinstance(generator, np.random.Generator):
        return pickle.dumps(generator.bit_generator.state)
    if isinstance(generator, np.random.RandomState):
        return pickle.dumps(generator.get_state(legacy=False))
    return None if isinstance(generator, random.SystemRandom) else generator.getstate()
