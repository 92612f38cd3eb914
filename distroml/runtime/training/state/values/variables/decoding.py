"""Decodes values written by ``encoding``. As with pickle, the bytes must come from a trusted process."""

from __future__ import annotations

import builtins
import copy
import functools
import importlib
import marshal
import pickle
import sys
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from types import CellType, CodeType, FunctionType, MethodType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from distroml.runtime.training.state.values.memory_layout import laid_out
from distroml.runtime.training.state.values.variables import members, native
from distroml.runtime.training.state.values.variables.kinds import info_of, name_of
from distroml.runtime.training.state.values.variables.user_code import globals_of, is_user_code


def decode(
    data: bytes, buffers: Sequence[Any] = (), find: Callable[[Any], object] = {}.__getitem__
) -> Any:
    """Decode ``data`` into a new value. ``find`` resolves the keys that the encoder's ``refer`` returned.

    Raises:
        LookupError: a part of the value could not be encoded, or this process lacks its class.
    """
    return _Decoder(buffers, find).value(marshal.loads(data))


def scope_named(name: str) -> object:
    """Return the user's class named ``module:Class``, or the globals of ``module``. Raise ``LookupError`` if there is
    none.
    """
    module, _, cls = name.partition(":")
    if not is_user_code(module):
        raise LookupError(name)
    if cls:
        return decode(marshal.dumps(("class", module, cls)))
    return globals_of(sys.modules[module])


def fill_array(live: Any, value: Any) -> bool:
    """Copy ``value`` into the tensor or array ``live`` in place, and return whether that was possible."""
    fits = (live.shape, live.dtype) == (value.shape, value.dtype)
    if isinstance(live, Tensor):
        if (
            fits
            and live.device == value.device
            and 0 not in live.stride()
            and not live.is_inference()
        ):
            live.data.copy_(value.detach())
        else:
            live.data = value.detach()
        if live.is_leaf:
            live.requires_grad_(value.requires_grad)
    elif fits and live.flags.writeable:
        np.copyto(live, value)
    else:
        return False
    return True


class _Decoder:
    """A decoder that dispatches each tagged node to the method ``_<tag>``."""

    def __init__(self, buffers: Sequence[Any], find: Callable[[Any], object]) -> None:
        self._buffers, self._reference = buffers, find
        self._made: dict[int, object] = {}
        self._classes: dict[tuple[str, str], object] = {}

    def value(self, node: Any) -> Any:
        return getattr(self, f"_{node[0]}")(*node[1:]) if type(node) is tuple else node

    def _first(self, number: int, node: Any) -> object:
        if node[0] in ("container", "record"):  # these may contain themselves
            return getattr(self, f"_{node[0]}")(*node[1:], number=number)
        return self._made.setdefault(number, self.value(node))

    def _again(self, number: int) -> object:
        return self._made[number]

    def _flat(self, value: object) -> object:
        return value

    def _container(
        self,
        name: Any,
        nodes: list[Any],
        option: Any = None,
        attributes: Any = None,
        number: int = -1,
    ) -> object:
        cls = getattr(builtins, name) if type(name) is str else self.value(name)
        base = info_of(cls).base
        if base in (tuple, frozenset):
            return self._with(members.immutable(cls, [*map(self.value, nodes)]), attributes)
        instance = self._made[number] = base.__new__(cls)
        if base is deque:
            deque.__init__(instance, (), option)
        elif issubclass(cls, defaultdict):
            defaultdict.__init__(instance, self.value(option))
        elif option:  # its items are its attributes
            info_of(cls).dictionary.__set__(instance, instance)
        items = [*map(self.value, nodes)]
        if base in members.MAPPINGS:
            items = list(zip(items[::2], items[1::2], strict=True))
        members.set_items(instance, items)
        return self._with(instance, attributes)

    def _record(self, name: Any, attributes: dict[str, Any], number: int = -1) -> Any:
        cls = self.value(name)
        base: Any = SimpleNamespace if issubclass(cls, SimpleNamespace) else object
        instance = self._made[number] = base.__new__(cls)
        return self._with(instance, attributes)

    def _layer(self, name: Any, names: list[list[str]], transient: list[str]) -> object:
        empty = nn.Module()
        for buffer_name in transient:
            empty.register_buffer(buffer_name, None, persistent=False)
        for table, keys in zip(members.tables_of(empty), names, strict=True):
            table.clear()
            table.update(dict.fromkeys(keys))
        instance = self._record(name, {})
        vars(instance).update(vars(empty))
        return instance

    def _with(self, instance: object, attributes: dict[str, Any] | None) -> object:
        for name, node in (attributes or {}).items():
            members.set_attribute(instance, name, self.value(node))
        return instance

    def _tensor(self, data: bytes | int, dtype: str, shape: tuple[int, ...], *form: Any) -> Tensor:
        strides, device, requires_grad, is_parameter = form
        tensor = torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
        if tensor.numel():
            flat = torch.frombuffer(self._memory(data), dtype=tensor.dtype)
            tensor.copy_(flat.view(shape))
        tensor = tensor.to(device) if strides is None else laid_out(tensor.to(device), strides)
        if is_parameter:
            return nn.Parameter(tensor, requires_grad)
        return tensor.requires_grad_(requires_grad)

    def _sharded(self, local: Any, mesh: Any, placements: Any, *form: Any) -> Tensor:
        shape, strides, requires_grad = form
        whole = native.sharded(
            self.value(local), self._reference(mesh), self.value(placements), shape, strides
        )
        return whole.requires_grad_(requires_grad)

    def _ndarray(self, data: bytes | int, dtype: Any, shape: tuple[int, ...]) -> object:
        return np.frombuffer(self._memory(data), self.value(dtype)).reshape(shape).copy()

    def _objects(self, shape: tuple[int, ...], elements: Any) -> object:
        return np.fromiter(self.value(elements), object).reshape(shape)

    def _memory(self, data: bytes | int) -> bytearray:
        return bytearray(self._buffers[data] if isinstance(data, int) else data)

    def _generator(self, name: Any, device: str | None, state: bytes, attributes: Any) -> object:
        cls = self.value(name)
        base = info_of(cls).base
        instance = base.__new__(cls, device) if device else base.__new__(cls)
        if base in (np.random.Generator, np.random.RandomState):
            base.__init__(instance, getattr(np.random, pickle.loads(state)["bit_generator"])())
        native.set_generator_state(instance, state)
        return self._with(instance, attributes)

    def _object(self, name: Any, attributes: bytes) -> object:
        instance = self._record(name, {})
        vars(instance).update(decode(attributes, find=self._reference))
        return instance

    def _copy(self, original: Any) -> object:
        return copy.deepcopy(self.value(original))

    def _log(self, path: str, mode: str, encoding: str, errors: str, by_line: bool) -> object:
        return open(path, mode, 1 if by_line else -1, encoding, errors)

    def _bar(self, name: Any) -> object:
        return self.value(name)(disable=True)

    def _enum(self, name: Any, member: str | None, number: int | None) -> object:
        cls = self.value(name)
        return cls[member] if number is None else cls(number)

    def _pickled(self, data: bytes) -> object:
        return pickle.loads(data)

    def _method(self, function: Any, owner: Any) -> object:
        return MethodType(self.value(function), self.value(owner))

    def _weak(self, target: Any) -> object:
        return weakref.ref(self.value(target))

    def _lambda(self, module: str, code: CodeType, defaults: Any, cells: list[Any]) -> object:
        closure = tuple(CellType(self.value(cell)) for cell in cells)
        return FunctionType(
            code, vars(self._named(module, "")), None, self.value(defaults), closure
        )

    def _named(self, module: str, name: str) -> object:
        words = name.split(".") if name else []
        return functools.reduce(getattr, words, importlib.import_module(module))

    def _class(self, module: str, name: str) -> object:
        if (module, name) not in self._classes:
            found = None
            with suppress(AttributeError, ImportError):
                found = self._named(module, name)
            self._classes[module, name] = (
                found if isinstance(found, type) else _local_class(module, name)
            )
        return self._classes[module, name]

    def _opaque(self, name: str, outline: object) -> object:
        raise LookupError(f"a {name} cannot be copied")


def _local_class(module: str, name: str) -> type:
    """Find the newest class of this name that a function has defined."""
    classes: list[type] = [object]
    seen = set()
    for cls in classes:
        if name_of(cls) == (module, name):
            return cls
        if id(cls) not in seen:
            seen.add(id(cls))
            classes += reversed(type.__subclasses__(cls))
    raise LookupError(f"this process has not defined the class {name}")
