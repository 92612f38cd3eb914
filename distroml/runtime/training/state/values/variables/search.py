"""Finds the variables that can be reached from some objects, each under a path that is the same in every process."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from torch import nn

from distroml.runtime.training.state.values.variables import members
from distroml.runtime.training.state.values.variables.kinds import (
    SCALARS,
    class_attribute,
    info_of,
    name_of,
)
from distroml.runtime.training.state.values.variables.user_code import globals_of, is_user_code

Path = tuple[members.Key, ...]
"""The keys that lead to a variable, starting with the name of a root, a module or a ``module:Class``."""

MAX_CONSTANT_TUPLE = 16

_OF_EVERY_LAYER = frozenset(vars(nn.Module())) - {"training"}
_SPECIAL_METHODS = frozenset(("__call__", "__getitem__", "__getitems__", "__iter__", "__next__"))
"""Special methods that are searched, since their closures and default arguments may hold state."""
_WITH_MEMBERS = frozenset(("container", "function", "method", "record", "library"))


@dataclass(slots=True, eq=False, repr=False)
class Variable:
    """An attribute, an item, a global or a captured variable, with the value that the search found there."""

    path: Path
    owner: Any
    value: Any
    in_library: bool = False
    """Whether it can be reached only through an object of a library."""

    @property
    def name(self) -> str:
        return spelled(self.path)

    def read(self) -> Any:
        """Return the variable's current value. Raise ``KeyError`` if it was deleted."""
        return members.members_of(self.owner)[self.path[-1]]

    def assign(self, value: object) -> None:
        """Set the variable's value. Raise ``TypeError`` if its owner is immutable."""
        members.assign(self.owner, self.path[-1], value)


@dataclass(frozen=True)
class View:
    """Chooses and names the members of each object, for a search that needs only some, or whose paths are stored.

    The roots are variables too. Scalars count towards the limits, but are not returned. Of the other ``Limits``, only ``max_variables`` applies.
    """

    members: Callable[[Variable], Iterable[tuple[Any, Any]]]
    """Returns the keys and values in a variable's value. It is called once for each object that is not a scalar."""
    max_objects: int | None = None
    """The search ends when it has found this many different values, scalars included."""
    max_entered: int = sys.maxsize
    """The maximum number of objects to enter."""
    is_library: Callable[[Variable], bool] = lambda variable: False
    """Whether the members of a variable's value are entered after all others."""


@dataclass(frozen=True)
class Limits:
    """The size limits and filters of a variable search."""

    max_variables: int = 200_000
    max_in_libraries: int = 2000
    """The maximum number of variables in library objects, which are searched last. A service client can have very many.
    """
    max_length: int = 256
    """The length above which a container counts as a single variable and is not entered."""
    enters: Callable[[Variable], bool] = lambda variable: True
    """Whether the members of a variable's value are variables too."""
    ignores: Callable[[object, str], bool] = lambda owner, name: False
    """Whether a name of an object, or of a dict of globals, is no variable."""
    is_constant: Callable[[object], bool] = lambda value: False
    """Whether an object is to be treated as if it could not change."""
    is_plain: Callable[[object], bool] = lambda value: False
    """Whether a library's object is to be treated like one of the user's."""
    view: View | None = None


@dataclass
class Found:
    """The result of a search. Iterating it gives the variables, owners before their members."""

    variables: list[Variable] = field(default_factory=list)
    owners: dict[Path, Any] = field(default_factory=dict)
    """The objects that were entered."""
    homes: dict[int, Path] = field(default_factory=dict)
    """The path of each mutable object, by its id. Other variables with that object are aliases, and are not entered."""
    listed: dict[Path, list[members.Key]] = field(default_factory=dict)
    """The keys of the owners whose members are not those of the previous search."""
    exhausted: dict[str, Path] = field(default_factory=dict)
    """The fields of ``Limits`` that were reached, each with the first object that was not entered for it."""

    def __iter__(self) -> Iterator[Variable]:
        return iter(self.variables)

    def is_alias(self, variable: Variable) -> bool:
        """Return whether the variable's value was first found under another path."""
        return self.homes.get(id(variable.value), variable.path) != variable.path


def variables(roots: Mapping[str, object], limits: Limits | None = None) -> Found:
    """Find all variables of ``roots``, and those of the user's modules and classes to which they lead."""
    return Search(limits or Limits()).run(roots)


def spelled(path: Path) -> str:
    """Format a variable's path as a dotted name for messages."""
    words = (str(part).removeprefix("#.") for part in path)
    name = ".".join(word for word in words if not word.startswith("#"))
    return name.replace(":", ".", 1).removeprefix("__main__.")


def is_constant(value: Any) -> bool:
    """Return whether a value neither changes nor has variables. Those of a module or a class are found separately."""
    cls = type(value)
    if cls in SCALARS:
        return True
    if cls is tuple:
        return len(value) <= MAX_CONSTANT_TUPLE and all(map(is_constant, value))
    if cls is FunctionType:
        if not is_user_code(value.__globals__.get("__name__")):
            return "__wrapped__" not in vars(value)
        code = value.__code__
        # A function that mentions its own name may give itself attributes.
        if (
            vars(value)
            or set(code.co_freevars) - {"__class__"}
            or value.__qualname__ in code.co_names
        ):
            return False
        defaults = *(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()
        return all(map(is_constant, defaults))
    kind = info_of(cls).kind
    if kind == "method":
        return type(getattr(value, "__self__", value)) in (ModuleType, type(None))
    return kind in ("constant", "scope") or cls in (property, staticmethod, classmethod)


class _Listing(NamedTuple):
    """What a search remembers of an owner. It refers to no mutable object but the user's modules and classes."""

    signature: object
    constants: list[object]
    """References to the constant members, held so that their IDs are not reused."""
    mutable: list[tuple[members.Key, Path]]
    scopes: list[tuple[str, object]]
    size: int


class Search:
    """A search that can be repeated cheaply. Later runs leave out the constants of owners whose members are the same."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._listings: dict[Path, _Listing] = {}
        self.homes: dict[int, Path] = {}
        """The object paths of the last run. An object keeps its path while it is valid, even if a shorter one appears.
        """

    def forget(self) -> None:
        """Clear the cached listings, so that the next run returns all variables."""
        self._listings = {}

    def run(self, roots: Mapping[str, object]) -> Found:
        """Return the variables reachable from ``roots``, searching breadth first."""
        run = _Run(self._limits, self._listings, self.homes)
        run.search(roots)
        self._listings, self.homes = run.listings, run.found.homes
        return run.found


class _Run:
    def __init__(
        self, limits: Limits, listings: dict[Path, _Listing], homes: dict[int, Path]
    ) -> None:
        self.found = Found()
        self.listings: dict[Path, _Listing] = {}
        self._limits, self._old_listings, self._old_homes = limits, listings, homes
        self._waiting: deque[tuple[Path, object, bool]] = deque()
        self._moved: deque[Variable] = deque()
        self._libraries: deque[tuple[Path, object, bool]] = deque()
        self._room = {
            "max_variables": limits.max_variables,
            "max_in_libraries": limits.max_in_libraries,
        }
        self._names: set[str] = set()
        self._entered = 0

    def search(self, roots: Mapping[str, object]) -> None:
        if view := self._limits.view:
            enter: Callable[[Path, object, bool], None] = partial(self._enter_view, view)
            enter((), roots, False)
        else:
            enter = self._enter
            self._add_roots(roots.items())
        while self._waiting or self._moved or self._libraries:
            if self._waiting:
                enter(*self._waiting.popleft())
            elif self._moved:
                self._visit(self._moved.popleft())
            else:
                enter(*self._libraries.popleft())

    def _add_roots(self, roots: Iterable[tuple[str, object]]) -> None:
        for name, root in roots:
            owner = globals_of(root) or root
            if id(owner) not in self.found.homes and type(owner) not in SCALARS:
                unique = name
                while unique in self._names:  # a function may make several classes of one name
                    unique += "'"
                self._names.add(unique)
                self.found.homes[id(owner)] = (unique,)
                self._waiting.append(((unique,), owner, False))

    def _enter(self, path: Path, owner: object, in_library: bool) -> None:
        found, room = self.found, self._room
        if room["max_variables"] <= 0 or (in_library and room["max_in_libraries"] <= 0):
            limit = "max_variables" if room["max_variables"] <= 0 else "max_in_libraries"
            found.exhausted.setdefault(limit, path)
            return
        held = members.members_of(owner)
        signature = id(type(owner)), [*held], [*map(id, held.values())]
        listing = self._old_listings.get(path)
        if listing is None or listing.signature != signature:
            listing = self._list(Variable(path, None, owner, in_library), held, signature)
        self.listings[path], found.owners[path] = listing, owner
        room["max_variables"] -= listing.size
        if in_library:
            room["max_in_libraries"] -= listing.size
        if listing.scopes:
            self._add_roots(listing.scopes)
        for key, inner in listing.mutable:
            variable = Variable(inner, owner, held[key], in_library)
            found.variables.append(variable)
            if self._old_homes.get(id(variable.value), inner) == inner:
                self._visit(variable)
            else:
                self._moved.append(variable)

    def _enter_view(self, view: View, path: Path, owner: Any, in_library: bool) -> None:
        if self._entered > view.max_entered:  # the mapping of the roots does not count
            self._stop("max_entered", path)
            return
        self._entered += 1
        entered, homes = Variable(path, None, owner, in_library), self.found.homes
        room, most = self._room["max_variables"], view.max_objects or sys.maxsize
        in_library = bool(path) and view.is_library(entered)
        queue = self._libraries if in_library else self._waiting
        for key, value in view.members(entered) if path else owner.items():
            if room <= 0 or len(homes) >= most:
                self._stop("max_variables" if room <= 0 else "max_objects", path)
                return
            room -= 1
            if type(value) not in SCALARS:
                inner = (*path, key)
                self.found.variables.append(Variable(inner, owner, value, in_library))
                if homes.setdefault(id(value), inner) is inner:
                    queue.append((inner, value, in_library))
            elif view.max_objects:
                homes[id(value)] = ()
        self._room["max_variables"] = room

    def _stop(self, limit: str, path: Path) -> None:
        self.found.exhausted[limit] = path
        self._waiting.clear()
        self._libraries.clear()

    def _list(self, entered: Variable, held: dict[Any, Any], signature: object) -> _Listing:
        path, owner, limits = entered.path, entered.value, self._limits
        info = info_of(type(owner))
        has_names = info.kind != "container" or len(path) == 1
        keys = self.found.listed[path] = []
        constants, mutable, code = [], [], [type(owner), owner]
        for key, value in held.items():
            if has_names and type(key) is str:
                is_internal = key.startswith("__") or (info.is_layer and key in _OF_EVERY_LAYER)
                if key in _SPECIAL_METHODS and type(value) is FunctionType:
                    is_internal = is_constant(value)
                if is_internal or limits.ignores(owner, key):
                    continue
            keys.append(key)
            if is_constant(value):
                constants.append(value)
            elif not limits.is_constant(value):
                mutable.append((key, (*path, key)))
                continue
            self.found.variables.append(Variable((*path, key), owner, value, entered.in_library))
        if info.kind == "scope":
            code += class_attribute(owner, "__bases__")
        return _Listing(signature, constants, mutable, [*_scopes_of(code + constants)], len(keys))

    def _visit(self, variable: Variable) -> None:
        path, value, found = variable.path, variable.value, self.found
        info = info_of(type(value))
        # Whether two equal tuples are one object differs between processes, and does not matter.
        if info.base is not tuple and found.homes.setdefault(id(value), path) is not path:
            return
        if info.kind not in _WITH_MEMBERS or info.base in (set, frozenset):
            return
        if info.kind == "container" and members.length_of(value) > self._limits.max_length:
            found.exhausted.setdefault("max_length", path)
        elif self._limits.enters(variable):
            in_library = variable.in_library or (
                info.kind == "library" and not self._limits.is_plain(value)
            )
            (self._libraries if in_library else self._waiting).append((path, value, in_library))


def _scopes_of(values: Iterable[Any]) -> Iterator[tuple[str, object]]:
    """Yield the user's classes and dicts of globals to which these values lead, with their names."""
    for value in values:
        cls = type(value)
        if cls in SCALARS:
            continue
        if cls is tuple:
            yield from _scopes_of(value)
        elif cls in (staticmethod, classmethod):
            yield from _scopes_of([value.__func__])
        elif issubclass(cls, type):
            module, name = name_of(value)
            if is_user_code(module) and not issubclass(value, Enum):
                yield f"{module}:{name}", value
                # Its special methods are no variables, but use the module's globals too.
                yield from _scopes_of([sys.modules.get(module)])
        else:
            names = value.__globals__ if cls is FunctionType else globals_of(value)
            if is_user_code(names.get("__name__")):
                yield names["__name__"], names
