"""Reads values whose contents are in native memory: arrays, tables, random generators and iterators."""

from __future__ import annotations

import bisect
import ctypes
import gc
import io
import itertools
import mmap
import os
import pickle
import random
import sys
import time
import warnings
from contextlib import suppress
from pathlib import Path
from types import GeneratorType
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor, nn

from distroml.runtime.training.state.values.tensor_bytes import flat_bytes
from distroml.runtime.training.state.values.variables.kinds import info_of
from distroml.runtime.training.state.values.variables.members import attributes_of
from distroml.runtime.training.torch_compat import (
    BATCHES_YIELDED,
    DisableTorchFunctionSubclass,
    version_of,
)

LARGE_ARRAY_BYTES = 64 * 1024
MAX_ARROW_BYTES = 32 * 2**20
"""A larger Arrow table is not read: it cannot change, and is usually mapped from a file."""
MAPPINGS_VALID_S = 0.1
MAX_NESTED_ITERATORS = 4
MAX_ITERATOR_PARTS = 32


def is_dense(array: Any) -> bool:
    """Return whether an array is of a standard class, and has its elements in memory."""
    if type(array) is Tensor or type(array) is nn.Parameter:
        is_special = array.is_meta or array.is_quantized or array.is_nested
        return array.layout is torch.strided and not is_special
    return type(array) is np.ndarray or type(array) is np.memmap


def is_sharded(value: object) -> bool:
    """Return whether a value is a DTensor. That class is slow to import, so this does not import it."""
    return "torch.DTensor" in info_of(type(value)).ancestors


def local_of(tensor: Any) -> Tensor:
    """Return this rank's part of a DTensor, or any other tensor whole, without a copy or a gradient."""
    if is_sharded(tensor):
        with torch.no_grad():
            tensor = tensor.to_local()
    local: Tensor = tensor.detach()
    return local


def sharded(
    local: Tensor, mesh: Any, placements: Any, shape: tuple[int, ...], strides: tuple[int, ...]
) -> Tensor:
    """Make a DTensor from this rank's part, without a collective."""
    from torch.distributed.tensor import DTensor

    return DTensor.from_local(local, mesh, placements, shape=torch.Size(shape), stride=strides)


def is_large_array(value: Any) -> bool:
    """Return whether a value is a dense array of more than ``LARGE_ARRAY_BYTES``."""
    return is_dense(value) and value.nbytes > LARGE_ARRAY_BYTES


def is_mapped(array: Any) -> bool:
    """Return whether a dense array is memory-mapped from a file.

    Parameters, which every step reads anyway, and small or modified tensors never count as mapped.
    """
    if isinstance(array, np.ndarray):
        while issubclass(type(array), np.ndarray):
            array = array.base
        return type(array.obj if type(array) is memoryview else array) is mmap.mmap
    if array.nbytes <= LARGE_ARRAY_BYTES or type(array) is nn.Parameter or not array.is_cpu:
        return False
    if array.untyped_storage().resizable() or writes_to(array):
        return False
    return _MAPPINGS.is_file(array.untyped_storage())


class _Mappings:
    """Tells which storages are mapped from files. It caches the kernel's list, which takes milliseconds to read."""

    def __init__(self) -> None:
        self._known: WeakKeyDictionary[torch.UntypedStorage, bool] = WeakKeyDictionary()
        self._ranges: list[tuple[int, int, bool]] = []
        self._expires_s = 0.0

    def is_file(self, storage: torch.UntypedStorage) -> bool:
        if storage not in self._known:
            if time.monotonic() > self._expires_s or self._look_up(storage.data_ptr()) is None:
                self._read()
            self._known[storage] = bool(self._look_up(storage.data_ptr()))
        return self._known[storage]

    def _look_up(self, address: int) -> bool | None:
        at = bisect.bisect(self._ranges, address, key=lambda span: span[0]) - 1
        return self._ranges[at][2] if at >= 0 and address < self._ranges[at][1] else None

    def _read(self) -> None:
        self._ranges, self._expires_s = [], time.monotonic() + MAPPINGS_VALID_S
        with suppress(OSError):
            for line in Path("/proc/self/maps").read_bytes().splitlines():
                start, end = line.partition(b" ")[0].split(b"-")
                is_file = (
                    b" /" in line and b" /dev/" not in line and not line.endswith(b"(deleted)")
                )
                self._ranges.append((int(start, 16), int(end, 16), is_file))


_MAPPINGS = _Mappings()


def memory_of(tensor: Tensor) -> memoryview:
    """Return the bytes of a dense tensor. Unlike ``Tensor.numpy``, it leaves the tensor resizable."""
    flat = flat_bytes(tensor.detach().resolve_conj().resolve_neg().cpu())
    return (np.from_dlpack(flat) if len(flat) > LARGE_ARRAY_BYTES else flat.clone().numpy()).data


def writes_to(tensor: Tensor) -> int:
    """Return how often a tensor was changed in place, other than through ``data`` or numpy."""
    return 0 if tensor.is_inference() else version_of(tensor)


def generator_state(generator: Any) -> bytes:
    """Return the state of a random generator of torch, numpy or Python."""
    base = info_of(type(generator)).base
    if base is torch.Generator:
        return bytes(base.get_state(generator).numpy())
    if base is random.Random:
        return pickled(base.getstate(generator))
    if base is np.random.RandomState:
        return pickled(base.get_state(generator, legacy=False))
    return pickled(generator.bit_generator.state)


def set_generator_state(generator: Any, state: bytes) -> None:
    """Restore a random generator from the bytes that ``generator_state`` returned."""
    base = info_of(type(generator)).base
    if base is torch.Generator:
        base.set_state(generator, torch.frombuffer(bytearray(state), dtype=torch.uint8))
    elif base is random.Random:
        base.setstate(generator, pickle.loads(state))
    elif base is np.random.RandomState:
        base.set_state(generator, pickle.loads(state))
    else:
        generator.bit_generator.state = pickle.loads(state)


def pickled(value: object) -> bytes:
    """Pickle a library's value, so that equal values give equal bytes.

    Raises:
        pickle.PicklingError: that would run the user's code. A library may raise anything else.
    """
    file = io.BytesIO()
    pickler = _LibraryPickler(file, pickle.HIGHEST_PROTOCOL)
    pickler.fast = True
    pickler.dump(value)
    return file.getvalue()


class _LibraryPickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        info = info_of(type(value))
        if info.is_users and info.kind not in ("constant", "scope", "table"):
            raise pickle.PicklingError(f"it holds a {info.name}")
        if type(value) is Tensor:  # torch's own pickle has its address
            return torch.tensor, (value.detach().cpu().clone().numpy(),)
        if "datasets.Table" in info.ancestors:  # its own pickle may only name a file of this host
            in_memory = sys.modules["datasets.table"].InMemoryTable
            return in_memory, (value.table.replace_schema_metadata(),)
        if info.package == "pyarrow" and info.kind == "table":
            is_whole_table = "pyarrow.Table" in info.ancestors
            if is_whole_table and value.get_total_buffer_size() > MAX_ARROW_BYTES:
                raise pickle.PicklingError("it is too large to be read")
        return NotImplemented


def outline(value: Any, depth: int = MAX_NESTED_ITERATORS) -> object:
    """Return a partial fingerprint of a value that cannot be copied, such as an iterator's position."""
    cls, info = type(value), info_of(type(value))
    if cls in (int, bool):
        return value
    if cls is itertools.count:
        return repr(value)
    if cls in (io.StringIO, io.BytesIO):
        return value.closed or value.tell()
    if issubclass(cls, Tensor):
        with DisableTorchFunctionSubclass():
            return writes_to(value)
    if cls in (np.ndarray, np.memmap):
        return value.shape
    if "datasets.Table" in info.ancestors:
        return value.table.num_rows, os.path.basename(attributes_of(value).get("path", ""))
    if not depth:
        return None
    parts = _parts_of_iterator(value)[:MAX_ITERATOR_PARTS]
    return [found for part in parts if (found := outline(part, depth - 1)) not in (None, [])]


def _parts_of_iterator(value: Any) -> list[Any]:
    info = info_of(type(value))
    if type(value) is tuple:
        return list(value[:MAX_ITERATOR_PARTS])
    if type(value) is GeneratorType:
        frame = value.gi_frame
        if frame is None or frame.f_globals.get("__name__", "").startswith("distroml."):
            return []
        # The iterator of a ``for`` statement is on the generator's stack, and has no name.
        return [frame.f_lasti, *gc.get_referents(value)]
    if "__next__" not in info.defines:
        return []
    if info.package == "torch":
        return [attributes_of(value).get(BATCHES_YIELDED)]
    if info.package in ("builtins", "itertools", "collections", "_collections"):
        if "__length_hint__" in info.defines and info.name not in ("iterator", "reversed"):
            return [value.__length_hint__()]
        with suppress(TypeError), warnings.catch_warnings(action="ignore"):
            return list(value.__reduce__()[1:])
        if info.package == "itertools":
            return _fields_of(value)
    return []


def _fields_of(iterator: Any) -> list[Any]:
    """Return what an iterator of ``itertools`` holds. From Python 3.14 on, they have no ``__reduce__`` that would tell."""
    held = gc.get_referents(iterator)
    if type(iterator) not in (itertools.cycle, itertools.islice):
        return held
    # These count in C. Behind the object's header, each word is a counter or points to one of its referents.
    first, end = (id(iterator) + cls.__basicsize__ for cls in (object, type(iterator)))
    words = [
        ctypes.c_ssize_t.from_address(at).value
        for at in range(first, end, ctypes.sizeof(ctypes.c_ssize_t))
    ]
    addresses = set(map(id, held))
    return [*held, *(word for word in words if word not in addresses)]
