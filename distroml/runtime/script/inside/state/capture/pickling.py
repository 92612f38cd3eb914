"""Pickling that stores tensors as plain bytes, or as references to external storage.

These pickles are exchanged only between the ranks of one job, like those of torch's own collectives.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.script.inside.state.capture.addresses import Place, layout_of, tensors_in
from distroml.runtime.training.state.values.memory_layout import kept_strides, laid_out
from distroml.runtime.training.state.values.tensor_bytes import why_not_storable
from distroml.runtime.training.state.values.variables.native import (
    is_sharded,
    local_of,
    memory_of,
    sharded,
)

Refer = Callable[[Any], Hashable | None]
"""A callback that returns the key of an externally stored object, or None. Built-in values bypass it."""
Copy = Callable[[Tensor, Tensor], object]
"""A function that overwrites its first tensor with the second, which is a stored one."""


def dumps(value: object, refer: Refer = lambda obj: None) -> bytes:
    """Pickle ``value``, replacing each object for which ``refer`` returns a key. Pickling errors propagate."""
    file = io.BytesIO()
    _Pickler(file, refer).dump(value)
    return file.getvalue()


def contents_of(value: object) -> bytes | None:
    """Serialize ``value`` independently of object identity, for comparison. Return None if that is impossible."""
    file = io.BytesIO()
    pickler = _Pickler(file, lambda obj: None)
    pickler.fast = True
    try:
        pickler.dump(value)
    except (DistroMLError, RecursionError, ValueError):  # it contains itself, or a sparse tensor
        return None
    return file.getvalue()


def loads(data: bytes, find: Callable[[Any], object] = {}.__getitem__) -> Any:
    """Unpickle the result of ``dumps``, resolving the keys of external objects with ``find``."""
    return _Unpickler(io.BytesIO(data), find).load()


class Sealed:
    """A value that stays pickled after a transfer, until ``open`` is called.

    Unpickling imports modules. The thread that receives the state must not do that while the script is importing them too.
    """

    def __init__(self, value: object) -> None:
        self._value = value
        self._pickled: tuple[bytes, list[Tensor]] | None = None

    def open(self) -> Any:
        """Return a copy of the value."""
        data, tensors = self.__getstate__()
        return Apart(tensors).loads(data)

    def __getstate__(self) -> tuple[bytes, list[Tensor]]:
        apart = Apart([])
        return self._pickled or (apart.dumps(self._value), apart.tensors)

    def __setstate__(self, pickled: tuple[bytes, list[Tensor]]) -> None:
        self._value, self._pickled = None, pickled


class Apart:
    """A pickler that stores tensors in a separate list. Loading needs the same list, or host copies of it.

    A tensor that occurs in several of its pickles is stored once, and loaded as one object.

    Args:
        meshes: the device meshes of the DTensors that may occur. The list gets this rank's shard of each.
        copies: False if loading may return the list's own tensors, where they have the right device and strides.
        copy: how loading copies the list's tensors, which must then be contiguous. By default torch does.
    """

    def __init__(
        self,
        tensors: list[Tensor],
        meshes: Sequence[Any] = (),
        *,
        copies: bool = True,
        copy: Copy | None = None,
    ) -> None:
        self.tensors, self._meshes, self._copies, self._copy = tensors, meshes, copies, copy
        self._keys: dict[int, tuple[Tensor, Hashable]] = {}
        self._loaded: dict[int, Tensor] = {}
        self.shardings: Mapping[int, object] | None = None
        """The sharding, or None, of each tensor of the list that other ranks have laid out otherwise, if they pickled it."""
        self.repeated: set[int] = set()
        """The indices of the tensors that occur in more than one pickle."""

    def dumps(self, value: object) -> bytes:
        """Pickle a value, and append its tensors to the list without copying them."""
        return dumps(value, self._refer)

    def number_of(self, tensor: Tensor) -> int:
        """Return the index in the list of a tensor that was pickled."""
        key: Any = self._keys[id(tensor)][1]
        return int(key[0])

    def pickled(self) -> list[tuple[Tensor, int]]:
        """Return the objects that were pickled, each with its index in the list."""
        return [(tensor, self.number_of(tensor)) for tensor, _ in self._keys.values()]

    def loads(self, data: bytes) -> Any:
        """Return the value with new tensors, on the devices and with the strides that they had."""
        return loads(data, self._find)

    def loads_into(self, data: bytes, root: str, targets: Mapping[Place, Tensor]) -> Any:
        """Like ``loads``, but write into the ``targets`` that fit. The pickled value is the one of ``root``."""
        if any(place[0] == root for place in targets):
            keys: dict[int, tuple[Tensor, Any]] = {}

            def find(key: Any) -> Tensor:
                view = self.tensors[key[0]].detach()
                return keys.setdefault(id(view), (view, key))[0]

            for place, view in tensors_in({root: loads(data, find)}).items():
                if (target := targets.get(place)) is not None and id(view) in keys:
                    self._write(keys[id(view)][1], target)
        return self.loads(data)

    def _write(self, key: Any, target: Any) -> None:
        number, (device, strides), sharding = self._revised(key)
        saved, local = self.tensors[number], local_of(target)
        is_known = is_sharded(target) and target.device_mesh in self._meshes
        if (
            number not in self._loaded
            and sharding == (sharding_of(target, self._meshes) if is_known else None)
            and is_known == is_sharded(target)
            and (device, layout_of(saved, strides)) == (form_of(local)[0], layout_of(local))
        ):
            (self._copy or Tensor.copy_)(local, saved)
            self._loaded[number] = target

    def _revised(self, key: Any) -> Any:
        number, (device, _), _ = key
        if self.shardings is None or number not in self.shardings:
            return key
        return number, (device, None), self.shardings[number]

    def _refer(self, obj: Any) -> Hashable | None:
        if not isinstance(obj, Tensor):
            return None
        if id(obj) not in self._keys:
            local, sharding = obj, None
            if self._meshes and is_sharded(obj):
                local, sharding = local_of(obj), sharding_of(obj, self._meshes)
            self._keys[id(obj)] = obj, (len(self.tensors), form_of(local), sharding)
            self.tensors.append(local)
        else:
            self.repeated.add(self.number_of(obj))
        return self._keys[id(obj)][1]

    def _find(self, key: Any) -> Tensor:
        number, form, sharding = self._revised(key)
        if number not in self._loaded:
            tensor = saved = self.tensors[number]
            if self._copy is not None:
                self._copy(tensor := torch.empty_like(saved, device=form[0]), saved)
            tensor = formed(tensor, form, copies=self._copies and tensor is saved)
            if sharding is not None:
                mesh, *layout = sharding
                tensor = sharded(tensor, self._meshes[mesh], *layout)
            self._loaded[number] = tensor
        return self._loaded[number]


def sharding_of(tensor: Any, meshes: Sequence[Any]) -> tuple[Any, ...]:
    """Return the index of a DTensor's mesh, its placements, and the shape and strides of the whole."""
    mesh = meshes.index(tensor.device_mesh)
    return mesh, tensor.placements, tuple(tensor.shape), tensor.stride()


def check_storable(tensor: Tensor) -> None:
    """Raise ``DistroMLError`` unless ``tensor`` is dense and has its own memory."""
    if kind := why_not_storable(tensor):
        raise DistroMLError(f"one of its tensors is {kind}")


def form_of(tensor: Tensor) -> tuple[str, tuple[int, ...] | None]:
    """Return a tensor's device type and strides (None if contiguous), which a contiguous host copy loses."""
    strides = None if tensor.is_contiguous() else tuple(kept_strides(tensor))
    return "cpu" if tensor.is_cpu else tensor.device.type, strides


def formed(
    copy: Tensor, form: tuple[str, tuple[int, ...] | None], *, copies: bool = True
) -> Tensor:
    """Return ``copy`` on the device and with the strides in ``form``. With ``copies``, it is a new tensor."""
    device, strides = form
    tensor = copy.to(device, copy=copies)
    return tensor if strides is None else laid_out(tensor, strides)


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO, refer: Refer) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self._refer = refer

    def reducer_override(self, obj: Any) -> Any:
        if (key := self._refer(obj)) is not None:
            return kept_elsewhere, (key,)
        if isinstance(obj, Tensor):
            check_storable(obj)
            data = bytearray(memory_of(obj)) if obj.numel() else None
            return tensor_from, (data, obj.dtype, tuple(obj.shape), form_of(obj))
        return NotImplemented


class _Unpickler(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, find: Callable[[Any], object]) -> None:
        super().__init__(file)
        self._find = find

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)  # an older state may have a former module's name
        return self._find if found is kept_elsewhere else found


def kept_elsewhere(key: Hashable) -> object:
    """Mark an external reference in a pickle. ``loads`` replaces this function with its ``find``."""
    raise pickle.UnpicklingError(f"{key!r} is kept outside of this pickle")


def tensor_from(
    data: bytearray | None, dtype: torch.dtype, shape: tuple[int, ...], form: Any
) -> Tensor:
    """Rebuild a tensor from its bytes, dtype, shape and the result of ``form_of``."""
    flat = torch.frombuffer(data, dtype=dtype) if data else torch.empty(0, dtype=dtype)
    return formed(flat.view(shape), form)
