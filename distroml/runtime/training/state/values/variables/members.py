"""Reads and writes what one object holds directly, bypassing properties and overridden methods."""

from __future__ import annotations

import functools
from collections import OrderedDict
from contextlib import suppress
from types import FunctionType, MethodType
from typing import Any

from torch import nn

from distroml.runtime.training.state.values.variables.kinds import class_attribute, info_of
from distroml.runtime.training.state.values.variables.user_code import is_user_code
from distroml.runtime.training.torch_compat import buffer_table, module_table, parameter_table

Key = str | int
"""A member's name or index. Synthetic keys, such as the position of a dict item, start with ``#``."""

MAPPINGS = (dict, OrderedDict)
_PLAIN_KEYS = frozenset((str, int))
_ATTRIBUTE = "#."
"""The key prefix of a container's attributes, which distinguishes them from items of the same name."""


class Scope(dict[str, Any]):
    """A copy of variables that are kept elsewhere, such as in a frame. A subclass's ``__setitem__`` writes them back."""


def members_of(owner: Any) -> dict[Any, Any]:
    """Return a new dict of an object's attributes, items, or captured variables."""
    info = info_of(type(owner))
    if info.kind == "container":
        members = _items_by_key(owner)
        if info.dictionary or info.slots:
            members |= {
                _ATTRIBUTE + name: attribute for name, attribute in attributes_of(owner).items()
            }
        return members
    if info.kind == "scope":
        return dict(class_attribute(owner, "__dict__"))
    if info.kind == "function":
        return _captured_by(owner)
    if info.kind == "method":
        if type(owner) is functools.partial:
            return {"#function": owner.func, "args": owner.args, "keywords": owner.keywords}
        return {"#self": owner.__self__, "#function": getattr(owner, "__func__", None)}
    members = attributes_of(owner)
    if info.is_layer:
        for table in tables_of(owner):
            members.update(table if type(table) is dict else table.items())
    if info.only:
        return {name: members[name] for name in info.only if name in members}
    return members


def attributes_of(owner: object) -> dict[str, Any]:
    """Return a new dict of what is in an object's ``__dict__`` and slots."""
    info = info_of(type(owner))
    table = info.dictionary.__get__(owner) if info.dictionary else {}
    if type(table) is dict:
        attributes = table.copy()
    else:
        attributes = {} if table is owner else dict(dict.items(table))
    for name, slot in info.slots.items():
        with suppress(AttributeError):  # it has no value
            attributes[name] = slot.__get__(owner)
    return attributes


def tables_of(layer: nn.Module) -> tuple[dict[str, Any], ...]:
    """Return the dicts of a layer's parameters, buffers and sublayers. Those of TorchScript are no dicts, but act so."""
    return parameter_table(layer), buffer_table(layer), module_table(layer)


def length_of(container: object) -> int:
    """Return a container's length, bypassing any overridden ``__len__``."""
    length: int = info_of(type(container)).base.__len__(container)
    return length


def items_of(container: object) -> list[Any]:
    """Return a container's elements, or a mapping's pairs of key and value."""
    base = info_of(type(container)).base
    return list(base.items(container) if base in MAPPINGS else base.__iter__(container))


def last_of(container: object) -> object:
    """Return the last element or value of a container, or any element of a set, without copying the others."""
    base = info_of(type(container)).base
    if base in MAPPINGS:
        return next(reversed(base.values(container)))
    return (
        next(base.__iter__(container))
        if base in (set, frozenset)
        else base.__getitem__(container, -1)
    )


def set_items(container: Any, items: list[Any]) -> None:
    """Replace all that a mutable container holds by ``items``, which are as ``items_of`` returns them."""
    base = info_of(type(container)).base
    base.clear(container)
    if base in MAPPINGS:
        for key, value in items:
            base.__setitem__(container, key, value)
    else:
        (base.update if base is set else base.extend)(container, items)


def set_attribute(owner: object, name: str, value: object) -> None:
    """Write to an object's slot or ``__dict__``, even if the object is frozen."""
    info = info_of(type(owner))
    if name in info.slots:
        info.slots[name].__set__(owner, value)
    else:
        dict.__setitem__(info.dictionary.__get__(owner), name, value)


def assign(owner: Any, key: Any, value: object) -> None:
    """Set the attribute, item or captured variable ``key`` of ``owner``.

    Raises:
        TypeError: the owner is immutable.
    """
    info = info_of(type(owner))
    if issubclass(type(owner), Scope):
        owner[key] = value
    elif info.kind == "container" and str(key).startswith(_ATTRIBUTE):
        set_attribute(owner, key.removeprefix(_ATTRIBUTE), value)
    elif info.kind == "method" or info.base is tuple:
        raise TypeError(f"a {info.name} cannot be changed")
    elif info.kind == "container":
        info.base.__setitem__(owner, _real_key(owner, key), value)
    elif info.kind == "scope":
        type.__setattr__(owner, key, value)
    elif info.kind == "function":
        if key in owner.__code__.co_freevars:
            owner.__closure__[owner.__code__.co_freevars.index(key)].cell_contents = value
        else:
            setattr(owner, f"__{key[1:]}__" if key.startswith("#") else key, value)
    elif info.is_layer and (tables := [table for table in tables_of(owner) if key in table]):
        tables[0][key] = value
    else:
        set_attribute(owner, key, value)


def delete(owner: Any, key: Any) -> None:
    """Remove an attribute, or a name from a dict of variables."""
    info = info_of(type(owner))
    if info.kind == "scope":
        type.__delattr__(owner, key)
    elif info.base in MAPPINGS:
        info.base.pop(owner, key, None)
    elif key in info.slots:
        info.slots[key].__delete__(owner)
    elif info.dictionary:
        for table in (info.dictionary.__get__(owner), *(tables_of(owner) if info.is_layer else ())):
            table.pop(key, None)


def with_member(owner: Any, key: Any, value: object) -> object:
    """Return a copy of a tuple or a bound method in which one member is replaced."""
    members: dict[Any, Any] = members_of(owner) | {key: value}
    if type(owner) is MethodType:
        return MethodType(members["#function"], members["#self"])
    return immutable(type(owner), [members[at] for at in range(length_of(owner))])


def immutable(cls: Any, items: list[Any]) -> object:
    """Make a tuple or a frozen set of any subclass."""
    info = info_of(cls)
    is_native = "n_sequence_fields" in info.defines  # such as the result of torch.max
    return cls(items) if is_native else info.base.__new__(cls, items)


def _items_by_key(container: Any) -> dict[Any, Any]:
    if type(container) is dict and _PLAIN_KEYS.issuperset(map(type, copy := container.copy())):
        return copy
    items = enumerate(items_of(container))
    if info_of(type(container)).base not in MAPPINGS:
        return dict(items)
    return {key if type(key) in _PLAIN_KEYS else f"#{at}": item for at, (key, item) in items}


def _real_key(container: Any, key: Key) -> object:
    if isinstance(key, str) and key.startswith("#") and not dict.__contains__(container, key):
        return items_of(container)[int(key[1:])][0]
    return key


def _captured_by(function: FunctionType) -> dict[str, Any]:
    members = vars(function).copy()
    wrapped = {"#wrapped": members.pop("__wrapped__")} if "__wrapped__" in members else {}
    if not is_user_code(function.__globals__.get("__name__")):
        return wrapped
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # it has no value
            members[name] = cell.cell_contents
    defaults = {"#defaults": function.__defaults__, "#kwdefaults": function.__kwdefaults__}
    return members | wrapped | defaults
