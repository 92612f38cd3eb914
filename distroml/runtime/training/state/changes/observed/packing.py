"""Copies a variable's value to bytes and back.

These bytes go into checkpoints, so unlike those of ``variables.encoding`` they hold no code and nothing pickled. They are
MessagePack of nodes: a scalar stands for itself, and all else is a list of a tag, the key of an original, and the contents.
"""

from __future__ import annotations

import pickle
import zlib
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from enum import Enum
from functools import cached_property
from types import SimpleNamespace
from typing import Any

import msgspec
import torch
from torch import Tensor, nn

from distroml.common.decoders import decode_msgpack
from distroml.runtime.training.state.changes.observed.originals import Originals
from distroml.runtime.training.state.values.plain_values import Aside, from_plain, to_plain
from distroml.runtime.training.state.values.variables import members, native
from distroml.runtime.training.state.values.variables.decoding import fill_array, scope_named
from distroml.runtime.training.state.values.variables.encoding import can_be_made
from distroml.runtime.training.state.values.variables.kinds import info_of

ABSENT = object()
"""The value of a variable that does not exist."""
SCALAR_BYTES, OBJECT_BYTES, ARRAY_BYTES = 128, 1024, 8192
"""The minimum cost charged per scalar, object and array, so that a byte limit also bounds the time."""

_CLASSES = {
    cls.__name__: cls
    for cls in (
        *(list, tuple, dict, set, frozenset, deque, OrderedDict, Counter, defaultdict),
        *(SimpleNamespace, int, float, str, bool),
    )
}


class NotCopied(Exception):
    """A value cannot be copied. The argument is a clause that says why."""


class TooLarge(NotCopied):
    """A value exceeds the limit."""


@dataclass(frozen=True)
class Packed:
    """A serialized copy of a variable's value."""

    data: bytes
    cost_bytes: int
    """The copy's size as charged against the limits."""

    @cached_property
    def checksum(self) -> int:
        return zlib.crc32(self.data)


def pack(value: object, originals: Originals, max_bytes: int) -> Packed:
    """Serialize a value, referring to objects in ``originals`` by key.

    Raises:
        NotCopied: the value exceeds ``max_bytes`` or cannot be serialized for any other reason.
    """
    packer = _Packer(originals, max_bytes)
    try:
        return Packed(msgspec.msgpack.encode(packer.node(value)), max_bytes - packer.room_bytes)
    except NotCopied:
        raise
    except Exception as error:  # such as a cycle, or another thread that changes the value
        raise NotCopied(f"cannot be read ({type(error).__name__})") from error


def unpack(data: bytes, originals: Originals, device: torch.device, live: object) -> Any:
    """Deserialize a packed value. Original objects, and ``live`` if its type matches, are updated in place."""
    return _Unpacker(originals, device).value(decode_msgpack(data), live)


class _Packer:
    def __init__(self, originals: Originals, max_bytes: int) -> None:
        self._originals, self.room_bytes = originals, max_bytes

    def node(self, value: Any) -> object:
        cls = type(value)
        if value is None or cls in (bool, float) or (cls is int and value.bit_length() < 64):
            return value
        if cls in (str, bytes):
            self._spend(len(value))
            return value
        if value is ABSENT:
            return ["absent", None]
        self._spend(OBJECT_BYTES)
        info, key = info_of(cls), self._originals.key_of(value)
        if key is not None and self._originals.needs_no_copy(value):
            return ["original", key]
        if info.kind == "container":
            return ["container", key, *self._container(value, is_original=key is not None)]
        if info.kind == "generator" and key is not None:
            return ["generator", key, *_plain(_generator_state(value))]
        if info.kind == "array" and native.is_dense(value) and (key or cls is not nn.Parameter):
            self._spend(max(ARRAY_BYTES, value.nbytes))
            return ["plain", key, *_plain(value)]
        if issubclass(cls, Enum):
            return ["member", None, _name_of(cls), members.attributes_of(value)["_name_"]]
        if info.kind == "constant":
            plain = _plain(value)
            if type(from_plain(plain[0])) is cls:
                return ["plain", None, *plain]
        if can_be_made(cls) and not info.is_layer:
            return ["record", None, _name_of(cls), self._attributes(value)]
        raise NotCopied(f"holds a {info.name}, which cannot be copied")

    def _container(self, value: Any, *, is_original: bool) -> list[object]:
        cls, base = type(value), info_of(type(value)).base
        self._spend(SCALAR_BYTES * members.length_of(value))
        items = members.items_of(value)
        if base in members.MAPPINGS:
            items = [item for pair in items for item in pair]
        nodes = [*map(self.node, items)]
        if base in (set, frozenset):  # each process has another order
            nodes.sort(key=msgspec.msgpack.encode)
        name, option = None, None
        if not is_original:
            name = _name_of(cls)
            if base is deque:
                option = value.maxlen
            elif issubclass(cls, defaultdict) and value.default_factory is not None:
                option = _name_of(value.default_factory)
        return [name, option, nodes, self._attributes(value)]

    def _attributes(self, value: object) -> dict[str, object]:
        return {
            name: self.node(attribute) for name, attribute in members.attributes_of(value).items()
        }

    def _spend(self, size_bytes: int) -> None:
        self.room_bytes -= size_bytes
        if self.room_bytes < 0:
            raise TooLarge("is too large to be copied")


class _Unpacker:
    def __init__(self, originals: Originals, device: torch.device) -> None:
        self._originals, self._device = originals, device

    def value(self, node: Any, live: object = None) -> Any:
        if type(node) is not list:
            return node
        tag, key, *contents = node
        original = self._originals.find(key)
        if tag == "plain":
            decoded = self._from_plain(*contents)
            return original if original is not None and fill_array(original, decoded) else decoded
        if key is not None and original is None:
            raise LookupError("it refers to an object that this process lacks")
        if tag == "container":
            return self._container(original, live, *contents)
        if tag == "record":
            cls = _class_named(contents[0])
            base = SimpleNamespace if issubclass(cls, SimpleNamespace) else object
            return self._with(self._reused(live, cls, base), contents[1])
        if tag == "member":
            return _class_named(contents[0]).__members__[contents[1]]
        if tag == "generator":
            state = self._from_plain(*contents)
            native.set_generator_state(
                original, state if isinstance(original, torch.Generator) else native.pickled(state)
            )
        return ABSENT if tag == "absent" else original

    def _container(
        self, instance: Any, live: object, name: str, option: Any, nodes: list[Any], attributes: Any
    ) -> object:
        cls = _class_named(name) if instance is None else type(instance)
        base, items = info_of(cls).base, [*map(self.value, nodes)]
        if base in (tuple, frozenset):
            return self._with(members.immutable(cls, items), attributes)
        if instance is None:
            instance = self._reused(live, cls, base)
            if base is deque:
                deque.__init__(instance, (), option)
            elif option is not None:
                defaultdict.__init__(instance, _class_named(option))
        if base in members.MAPPINGS:
            items = list(zip(items[::2], items[1::2], strict=True))
        members.set_items(instance, items)
        return self._with(instance, attributes)

    def _reused(self, live: object, cls: type, base: Any) -> Any:
        fits = type(live) is cls and self._originals.key_of(live) is None
        return live if fits else base.__new__(cls)

    def _with(self, instance: object, attributes: dict[str, Any]) -> object:
        for name, node in attributes.items():
            members.set_attribute(instance, name, self.value(node))
        return instance

    def _from_plain(self, plain: Any, tensors: dict[str, Any]) -> Any:
        return from_plain(
            plain, {at: _tensor(*encoded) for at, encoded in tensors.items()}, self._device
        )


def _generator_state(generator: Any) -> object:
    state = native.generator_state(generator)
    return state if isinstance(generator, torch.Generator) else pickle.loads(state)


def _plain(value: object) -> tuple[Any, dict[str, object]]:
    aside = Aside()
    plain = to_plain(value, "", aside)
    if aside.problems:
        raise NotCopied(f"holds a {type(value).__name__}, which cannot be copied")
    return plain, {
        name: [to_plain(tensor.dtype, "", aside), [*tensor.shape], native.memory_of(tensor)]
        for name, tensor in aside.tensors.items()
    }


def _tensor(dtype: Any, shape: list[int], data: bytes) -> Tensor:
    tensor = torch.empty(shape, dtype=from_plain(dtype), device="cpu")
    if data:
        tensor.copy_(torch.frombuffer(bytearray(data), dtype=tensor.dtype).view(shape))
    return tensor


def _name_of(cls: Any) -> str:
    info = info_of(cls if issubclass(type(cls), type) else type(cls))
    if _CLASSES.get(info.name) is cls:
        return info.name
    if info.is_users and issubclass(type(cls), type):
        return f"{info.module}:{info.name}"
    raise NotCopied(f"holds a {info.name}, which cannot be copied")


def _class_named(name: str) -> Any:
    """Return a standard class or one of the user's. A checkpoint cannot name any other."""
    cls: Any = _CLASSES.get(name) or scope_named(name)
    if name not in _CLASSES and not (isinstance(cls, type) and info_of(cls).is_users):
        raise LookupError(f"this process has not defined the class {name}")
    return cls
