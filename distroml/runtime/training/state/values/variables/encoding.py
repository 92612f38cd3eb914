"""Encodes a value as bytes that both fingerprint it and let another process rebuild it.

Unlike pickle, this runs none of the value's code, produces equal bytes for equal values, and continues past parts that
it cannot copy. The bytes are marshalled nodes: a scalar stands for itself, and anything else is a tagged tuple.
"""

from __future__ import annotations

import marshal
import sys
import weakref
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from types import BuiltinFunctionType, FunctionType, MethodType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from blake3 import blake3
from torch import nn

from distroml.runtime.training.state.values.memory_layout import kept_strides
from distroml.runtime.training.state.values.variables import members, native
from distroml.runtime.training.state.values.variables.kinds import (
    SCALARS,
    class_attribute,
    info_of,
    name_of,
)
from distroml.runtime.training.state.values.variables.user_code import globals_of
from distroml.runtime.training.torch_compat import MODULE_HOOKS, non_persistent_buffers

MAX_DEPTH = 48
DIGEST_BYTES = 16

# Rough times, which decide how often a value is compared. They are not measured, so that all ranks decide alike.
OBJECT_US, ARRAY_US, TABLE_US = 2, 15, 200
MARSHALLED_BYTES_PER_US, HASHED_BYTES_PER_US = 250, 2000

Refer = Callable[[Any], Any]
"""Returns the key of an object that the other process has already, or None. A key is made of scalars and tuples."""

_BUILTIN = (list, tuple, dict)


@dataclass(slots=True)
class Encoded:
    """An encoded value: its bytes, its large buffers, and whether it can be rebuilt."""

    data: bytes = b""
    buffers: list[memoryview] = field(default_factory=list)
    """The memory of its large arrays, which is not copied."""
    obstacle: str = ""
    """The class name of the first part that cannot be rebuilt."""
    is_builtin: bool = True
    """Whether it has only scalars, lists, tuples and dicts, each once, so that ``marshalled`` can read it directly."""
    references: dict[int, Any] = field(default_factory=dict)
    """The keys of the objects that were encoded by reference, by ``id``."""
    cost_us: float = 0

    @property
    def size_bytes(self) -> int:
        return len(self.data) + sum(map(len, self.buffers))

    def digest(self) -> bytes:
        digest = blake3(self.data)
        for buffer in self.buffers:
            digest.update(buffer)
        return digest.digest(DIGEST_BYTES)


def encode(value: object, refer: Refer = lambda value: None) -> Encoded:
    """Encode a value recursively. Objects for which ``refer`` returns a key are stored as references."""
    encoder = _Encoder(refer)
    return encoder.finish(encoder.node(value, MAX_DEPTH))


def encode_shell(value: object, refer: Refer, *, is_plain: bool = False) -> Encoded:
    """Encode an object without the values of its members: its class, and its keys or its length.

    Args:
        is_plain: it is a library's object, whose attributes are all of its state.
    """
    encoder = _Encoder(refer)
    return encoder.finish(encoder.shell(value, is_plain=is_plain))


def encode_empty(container: object, refer: Refer) -> Encoded:
    """Encode a container as if it had no items."""
    encoder = _Encoder(refer)
    return encoder.finish(encoder.container(container, [], MAX_DEPTH))


def marshalled(value: Any) -> bytes:
    """Marshal a value in the last format that does not depend on which objects are shared."""
    return marshal.dumps(value, 2)


class _Encoder:
    def __init__(self, refer: Refer) -> None:
        self._refer, self._result = refer, Encoded()
        self._seen: dict[int, tuple[int, object]] = {}

    def finish(self, node: object) -> Encoded:
        result = self._result
        result.data = marshalled(node)
        result.cost_us += len(result.data) / MARSHALLED_BYTES_PER_US
        result.cost_us += result.size_bytes / HASHED_BYTES_PER_US
        return result

    def node(self, value: Any, depth: int) -> object:
        cls, result = type(value), self._result
        if cls in SCALARS:
            return value
        result.cost_us += OBJECT_US
        info = info_of(cls)
        if cls not in _BUILTIN:
            result.is_builtin = False
        if not depth:
            return self._opaque(value)
        if info.kind == "constant":
            return self._constant(value)
        if info.kind == "scope":
            return self._scope(value)
        if info.base is tuple or info.base is frozenset:
            return self._contents(value, depth - 1)
        if (key := self._refer(value)) is not None:
            result.references[id(value)], result.is_builtin = key, False
            return "reference", key
        if id(value) in self._seen:
            result.is_builtin = False
            return "again", self._seen[id(value)][0]
        number = len(self._seen)
        self._seen[id(value)] = number, value
        return "first", number, self._contents(value, depth - 1)

    def shell(self, value: Any, *, is_plain: bool) -> object:
        info = info_of(type(value))
        if info.kind == "container":
            is_mapping = info.base in members.MAPPINGS
            items = [(item[0], None) if is_mapping else None for item in members.items_of(value)]
            return self.container(value, items, MAX_DEPTH, has_attributes=False)
        if type(value) is MethodType:
            return "method", ("named", "builtins", "id"), 0
        if info.kind == "function":
            return self._function(value)
        if not can_be_made(type(value), is_plain=is_plain):
            return self._opaque(value)
        if not info.is_layer:
            return "record", self._scope(type(value)), {}
        if any(map(members.attributes_of(value).get, MODULE_HOOKS)):
            self._result.obstacle = f"{info.name} with hooks"
        names = [list(table.keys()) for table in members.tables_of(value)]
        return (
            "layer",
            self._scope(type(value)),
            names,
            sorted(non_persistent_buffers(value)),
        )

    def container(
        self, value: Any, items: list[Any], depth: int, *, has_attributes: bool = True
    ) -> object:
        cls, info = type(value), info_of(type(value))
        if info.base in members.MAPPINGS:
            items = [item for pair in items for item in pair]
        nodes = [item if type(item) in SCALARS else self.node(item, depth) for item in items]
        if info.base in (set, frozenset):  # each process has another order
            nodes.sort(key=marshalled)
        if cls in _BUILTIN:
            return "container", info.name, nodes
        option = None
        if info.base is deque:
            option = vars(deque)["maxlen"].__get__(value)
        elif issubclass(cls, defaultdict):
            option = self._factory(vars(defaultdict)["default_factory"].__get__(value), depth)
        elif info.dictionary and info.dictionary.__get__(value) is value:
            option = True
        attributes = self._attributes(value, depth) if has_attributes else {}
        return "container", self._scope(cls), nodes, option, attributes

    def _contents(self, value: Any, depth: int) -> object:
        cls, kind = type(value), info_of(type(value)).kind
        if cls in _BUILTIN:
            copy = cls(value)  # another thread may be changing it
            if SCALARS.issuperset(map(type, (*copy, *copy.values()) if cls is dict else copy)):
                return "flat", copy
        if kind == "container":
            return self.container(value, members.items_of(value), depth)
        if kind == "array":
            return self._array(value, depth)
        if kind == "table":
            self._result.cost_us += TABLE_US
            return self._pickled(value)
        if kind == "generator":
            device = value.device.type if cls is torch.Generator else None
            state = native.generator_state(value)
            return "generator", self._scope(cls), device, state, self._attributes(value, depth)
        if cls is MethodType:
            return "method", self.node(value.__func__, depth), self.node(value.__self__, depth)
        if cls in (FunctionType, BuiltinFunctionType):
            return self._function(value)
        if cls is weakref.ref and self._refer(value()) is not None:  # as in recurrent layers
            return "weak", self.node(value(), depth)
        if can_be_made(cls):
            return "record", self._scope(cls), self._attributes(value, depth)
        return self._opaque(value)

    def _attributes(self, value: object, depth: int) -> dict[str, object]:
        return {
            name: self.node(attribute, depth)
            for name, attribute in members.attributes_of(value).items()
        }

    def _array(self, value: Any, depth: int) -> object:
        self._result.cost_us += ARRAY_US
        if native.is_sharded(value) and (mesh := self._refer(value.device_mesh)) is not None:
            local, placements = self._array(native.local_of(value), depth), value.placements
            form = self._pickled(placements), tuple(value.shape), value.stride()
            return "sharded", local, mesh, *form, value.requires_grad and value.is_leaf
        if not native.is_dense(value) or native.is_mapped(value):
            return self._opaque(value)
        if isinstance(value, np.ndarray):
            if value.dtype == object:
                return "objects", value.shape, self.node(value.ravel().tolist(), depth)
            if value.dtype.hasobject or not value.nbytes:
                return self._pickled(value)
            memory = np.ascontiguousarray(value).reshape(-1).view(np.uint8).data
            dtype = self._pickled(value.dtype) if value.dtype.names else value.dtype.str
            return "ndarray", self._buffer(memory), dtype, value.shape
        return (
            "tensor",
            self._buffer(native.memory_of(value)) if value.numel() else b"",
            str(value.dtype).removeprefix("torch."),
            tuple(value.shape),
            None if value.is_contiguous() else tuple(kept_strides(value)),
            value.device.type,
            value.requires_grad and value.is_leaf,
            type(value) is nn.Parameter,
        )

    def _buffer(self, memory: memoryview) -> bytes | int:
        if len(memory) <= native.LARGE_ARRAY_BYTES:
            return bytes(memory)
        self._result.buffers.append(memory)
        return len(self._result.buffers) - 1

    def _constant(self, value: Any) -> object:
        if issubclass(type(value), Enum):
            attributes = members.attributes_of(value)
            number = attributes["_value_"] if type(attributes["_value_"]) is int else None
            return "enum", self._scope(type(value)), attributes.get("_name_"), number
        return self._pickled(value)

    def _pickled(self, value: object) -> object:
        try:
            return "pickled", native.pickled(value)
        except Exception:  # a library may raise anything
            return self._opaque(value)

    def _scope(self, value: Any) -> object:
        if issubclass(type(value), type):
            return "class", *name_of(value)
        return "named", str(globals_of(value).get("__name__")), ""

    def _function(self, function: Any) -> object:
        module = str(function.__module__)
        name = function.__qualname__ if type(function) is FunctionType else function.__name__
        first, *rest = name.split(".")
        found = globals_of(sys.modules.get(module)).get(first)
        for word in rest:
            found = members.members_of(found).get(word) if issubclass(type(found), type) else None
        path = name
        for _ in range(MAX_DEPTH):  # its name may lead to decorators around it
            if found is function:
                return "named", module, path
            if type(found) is not FunctionType:
                break
            found, path = vars(found).get("__wrapped__"), f"{path}.__wrapped__"
        self._opaque(function)
        return "opaque", name, type(function) is FunctionType and function.__code__.co_firstlineno

    def _factory(self, factory: Any, depth: int) -> object:
        """Encode the factory of a ``defaultdict``, which is often a lambda."""
        if type(factory) is not FunctionType or "<" not in factory.__qualname__:
            return self.node(factory, depth)
        cells = [self.node(cell.cell_contents, depth) for cell in factory.__closure__ or ()]
        code = factory.__code__.replace(co_filename="<factory>")
        return "lambda", factory.__module__, code, self.node(factory.__defaults__, depth), cells

    def _opaque(self, value: object) -> object:
        name, result = info_of(type(value)).name, self._result
        result.obstacle, result.is_builtin = result.obstacle or name, False
        return "opaque", name, native.outline(value)


def can_be_made(cls: type, *, is_plain: bool = False) -> bool:
    """Return whether an instance of ``cls`` can be rebuilt by copying its attributes into an empty instance."""
    info = info_of(cls)
    if (info.kind != "record" and not is_plain) or info.only or "__del__" in info.defines:
        return False
    if "datasets.IterableDataset" in info.ancestors:  # its attributes are its position in files
        return False
    bases = (base for base in class_attribute(cls, "__mro__")[:-1] if base is not SimpleNamespace)
    makers = (class_attribute(base, "__dict__").get("__new__") for base in bases)
    return not any(type(maker) is BuiltinFunctionType for maker in makers)
