"""Pickles in which tensors are plain bytes, or references to what is kept elsewhere.

They go only between the ranks of one job, as those of torch's own collectives do.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable, Hashable, Sequence
from typing import Any

import torch
from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.training.state.values.memory_layout import kept_strides, laid_out
from distroml.runtime.training.state.values.tensor_bytes import why_not_storable
from distroml.runtime.training.state.values.variables.native import (
    is_sharded,
    local_of,
    memory_of,
    sharded,
)

Refer = Callable[[Any], Hashable | None]
"""Gives the key under which an object is kept outside of the pickle, or None. It is not asked about builtin values."""


def dumps(value: object, refer: Refer = lambda thing: None) -> bytes:
    """Raises whatever pickling an object in it does."""
    file = io.BytesIO()
    _Pickler(file, refer).dump(value)
    return file.getvalue()


def contents_of(value: object) -> bytes | None:
    """Bytes that depend on values alone, unlike a pickle, which tells which objects are one; None if there are none."""
    file = io.BytesIO()
    pickler = _Pickler(file, lambda thing: None)
    pickler.fast = True
    try:
        pickler.dump(value)
    except (DistroMLError, RecursionError, ValueError):  # it contains itself, or a sparse tensor
        return None
    return file.getvalue()


def loads(data: bytes, find: Callable[[Any], object] = {}.__getitem__) -> Any:
    """Undo ``dumps``; ``find`` gives the object for a key."""
    return _Unpickler(io.BytesIO(data), find).load()


class Sealed:
    """Holds a value that stays pickled after a transfer, until ``open`` is called.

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
    """Pickles values without their tensors, which it keeps in a list. Loading takes the same list, or copies of it in host memory.

    Args:
        meshes: those of the DTensors that may occur. The list gets this rank's part of each.
        copies: False if loading may return the list's own tensors, where they have the right device and strides.
    """

    def __init__(
        self, tensors: list[Tensor], meshes: Sequence[Any] = (), *, copies: bool = True
    ) -> None:
        self.tensors, self._meshes, self._copies = tensors, meshes, copies

    def dumps(self, value: object) -> bytes:
        """Pickle a value, and append its tensors to the list without copying them."""
        return dumps(value, self._refer)

    def loads(self, data: bytes) -> Any:
        """Return the value with new tensors, on the devices and with the strides that they had."""
        return loads(data, self._find)

    def _refer(self, thing: Any) -> Hashable | None:
        if not isinstance(thing, Tensor):
            return None
        sharding = None
        if self._meshes and is_sharded(thing):
            sharding = _sharding_of(thing, self._meshes)
            thing = local_of(thing)
        self.tensors.append(thing)
        return len(self.tensors) - 1, form_of(thing), sharding

    def _find(self, key: Any) -> Tensor:
        number, form, sharding = key
        local = formed(self.tensors[number], form, copies=self._copies)
        if sharding is None:
            return local
        mesh, *layout = sharding
        return sharded(local, self._meshes[mesh], *layout)


def _sharding_of(tensor: Any, meshes: Sequence[Any]) -> Hashable:
    mesh = meshes.index(tensor.device_mesh)
    return mesh, tensor.placements, tuple(tensor.shape), tensor.stride()


def check_storable(tensor: Tensor) -> None:
    """Raises ``DistroMLError`` unless it is dense and has memory of its own."""
    if kind := why_not_storable(tensor):
        raise DistroMLError(f"one of its tensors is {kind}")


def form_of(tensor: Tensor) -> tuple[str, tuple[int, ...] | None]:
    """What a contiguous copy in host memory loses."""
    strides = None if tensor.is_contiguous() else tuple(kept_strides(tensor))
    return "cpu" if tensor.is_cpu else tensor.device.type, strides


def formed(
    copy: Tensor, form: tuple[str, tuple[int, ...] | None], *, copies: bool = True
) -> Tensor:
    """Return a tensor with the values of ``copy``, as ``form_of`` has described it. With ``copies`` it is always a new one."""
    device, strides = form
    tensor = copy.to(device, copy=copies)
    return tensor if strides is None else laid_out(tensor, strides)


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO, refer: Refer) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self._refer = refer

    def reducer_override(self, thing: Any) -> Any:
        if (key := self._refer(thing)) is not None:
            return kept_elsewhere, (key,)
        if isinstance(thing, Tensor):
            check_storable(thing)
            data = bytearray(memory_of(thing)) if thing.numel() else None
            return tensor_from, (data, thing.dtype, tuple(thing.shape), form_of(thing))
        return NotImplemented


class _Unpickler(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, find: Callable[[Any], object]) -> None:
        super().__init__(file)
        self._find = find

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == (__name__, kept_elsewhere.__name__):
            return self._find
        return super().find_class(module, name)


def kept_elsewhere(key: Hashable) -> object:
    """Stands in a pickle for the ``find`` of ``loads``."""
    raise pickle.UnpicklingError(f"{key!r} is kept outside of this pickle")


def tensor_from(
    data: bytearray | None, dtype: torch.dtype, shape: tuple[int, ...], form: Any
) -> Tensor:
    """How a pickle makes a tensor."""
    flat = torch.frombuffer(data, dtype=dtype) if data else torch.empty(0, dtype=dtype)
    return formed(flat.view(shape), form)
