"""Decides which objects a variable search enters, which are copied whole, and which are restored elsewhere."""

from __future__ import annotations

import functools
import itertools
import random
import weakref
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from distroml.runtime.training.state.values.variables import members, native
from distroml.runtime.training.state.values.variables.kinds import (
    ClassInfo,
    class_attribute,
    info_of,
)
from distroml.runtime.training.state.values.variables.search import Path, Variable, is_constant
from distroml.runtime.training.state.values.variables.user_code import FRAMEWORKS

MAX_ARRAYS, MAX_OBJECTS, MAX_KEYS, MAX_ELEMENTS = 4096, 256, 64, 8
"""The maximum lengths of containers that a search enters.

In order, they apply to containers of large arrays, containers of objects, and dicts and lists of other mutable data.
"""
MAX_GROWTHS = 8
"""The number of steps with growth after which a container counts as a history, and only new items are read."""
MAX_NESTING = 3

_WITHOUT_STATE = (
    "filelock fsspec huggingface_hub jsonargparse lightning_utilities numpy pandas polars pyarrow safetensors tokenizers "
    "torchdata torchmetrics"
)
_ONLY_REPORT = (
    "aim clearml codecarbon comet_ml dvclive loguru matplotlib mlflow neptune psutil rich structlog swanlab tensorboard "
    "tensorboardX tqdm trackio wandb"
)
_UNWATCHED = FRAMEWORKS.union(_WITHOUT_STATE.split(), _ONLY_REPORT.split())
_GLOBAL_GENERATORS = (
    torch.default_generator,
    *(getattr(module.random, "__self__", None) for module in (random, np.random)),
)


class Apart:
    """Assigns keys to objects that a new process restores separately, such as weights, so that copies can refer to
    them.

    The objects are held by weak reference where possible.
    """

    def __init__(self, objects: Iterable[Any]) -> None:
        self._keys: dict[int, str] = {}
        self._objects: dict[str, Callable[[], Any]] = {}
        self._addresses: dict[int, str] = {}
        counts: Counter[str] = Counter()
        objects = list(objects)
        self._meshes = [
            *dict.fromkeys(value.device_mesh for value in objects if native.is_sharded(value))
        ]
        for value in (*objects, *self._meshes, *_GLOBAL_GENERATORS):
            if value is not None and id(value) not in self._keys:
                counts[name := info_of(type(value)).name] += 1
                key = self._keys[id(value)] = f"{name} {counts[name]}"
                self._objects[key] = reference_to(value)
                if address := _address_of(value):
                    self._addresses[address] = key

    def __contains__(self, value: object) -> bool:
        return id(value) in self._keys and self._objects[self._keys[id(value)]]() is value

    def key_of(self, value: Any) -> str | None:
        """Return the key of a registered object or of a detached view of one, as in a ``state_dict``, else None."""
        if value in self:
            return self._keys[id(value)]
        if self._meshes and type(value) is type(self._meshes[0]):  # a result may have an equal one
            return next((self._keys[id(mesh)] for mesh in self._meshes if mesh == value), None)
        if type(value) is not nn.Parameter and (key := self._addresses.get(_address_of(value))):
            tensor = self._objects[key]()
            if tensor is not None and _layout(tensor) == _layout(value):
                return f"#{key}"
        return None

    def find(self, key: str) -> object:
        """Return the object, or the detached view of it, for a key from ``key_of``."""
        found = self._objects[key.removeprefix("#")]()
        return found.detach() if key.startswith("#") else found


class Entering:
    """A predicate for whether a variable search enters a value or treats it as a whole. Container decisions are cached."""

    def __init__(self) -> None:
        self._decided: dict[Path, tuple[int, int, int, bool]] = {}
        """A container's id and length, how often it has grown, and the decision."""

    def __call__(self, variable: Variable) -> bool:
        value = variable.value
        info = info_of(type(value))
        if info.kind == "library":
            return is_watched(info) and not has_state_dict(info)
        if info.kind != "container":
            return info.package != "datasets" or not is_stream(info)
        length = members.length_of(value)
        identity, before, growths, enters = self._decided.get(variable.path, (0, 0, 0, False))
        if (identity, before) != (id(value), length):
            growths += 0 < before < length
            enters = growths < MAX_GROWTHS and _has_variables(value, length)
            self._decided[variable.path] = id(value), length, growths, enters
        return enters

    def follow(self, path: Path, container: object, *, enters: bool) -> None:
        """Adopt the failed process's decision on whether to enter the container at ``path``."""
        is_history = not enters and _has_variables(container, members.length_of(container))
        self._decided[path] = (
            id(container),
            members.length_of(container),
            MAX_GROWTHS * is_history,
            enters,
        )

    def forget(self, path: Path) -> None:
        self._decided.pop(path, None)


def is_watched(info: ClassInfo) -> bool:
    """Return whether a library's object may hold training state, unlike a logger or a tokenizer."""
    return info.package not in _UNWATCHED


def is_plain(value: object) -> bool:
    """Return whether an object consists of nothing but numbers, tensors and layers, like a meter or a moving average."""
    is_python = class_attribute(type(value), "__basicsize__") == _PythonObject.__basicsize__
    return is_python and all(_is_data(part, MAX_NESTING) for part in _values(value))


class _PythonObject:
    """A class without a native base, whose instances have all of their state in attributes."""


def _is_data(value: object, depth: int) -> bool:
    info = info_of(type(value))
    if info.kind != "container":
        return info.kind in ("constant", "array") or info.is_layer
    parts = (
        itertools.islice(_values(value), MAX_ELEMENTS)
        if members.length_of(value) <= MAX_ARRAYS
        else None
    )
    return depth > 0 and parts is not None and all(_is_data(part, depth - 1) for part in parts)


def has_state_dict(info: ClassInfo) -> bool:
    """Return whether a library class has ``state_dict`` methods. Loaders are excluded and restored separately."""
    names = info.defines
    return (
        info.kind == "library"
        and "state_dict" in names
        and "load_state_dict" in names
        and "__iter__" not in names
    )


def is_stream(info: ClassInfo) -> bool:
    """Return whether a class is an iterable dataset, whose position a new process restores by reading it again."""
    return "torch.IterableDataset" in info.ancestors or "datasets.IterableDataset" in info.ancestors


def is_cache(owner: object, name: str) -> bool:
    """Return whether merely using a library's object changes this attribute."""
    if name == "_output_capturing_hooks_installed":
        return True  # a new process that was given this flag of Transformers would never install the hooks
    info = info_of(type(owner))
    if "evaluate.EvaluationModule" in info.ancestors:
        return name != "writer"  # which it has from the first batch until the result is computed
    if info.kind != "library" or info.package in FRAMEWORKS:
        return False
    defined = (
        class_attribute(base, "__dict__").get(name)
        for base in class_attribute(type(owner), "__mro__")
    )
    return "cache" in name or any(
        type(attribute) is functools.cached_property for attribute in defined
    )


def is_made_on_demand(owner: object, name: str) -> bool:
    """Return whether an attribute is a logger or a progress bar that a cached property makes, and would make again."""
    bases = class_attribute(type(owner), "__mro__")
    if not any(
        type(class_attribute(base, "__dict__").get(name)) is functools.cached_property
        for base in bases
    ):
        return False
    info = info_of(type(members.attributes_of(owner).get(name)))
    return info.package in _ONLY_REPORT.split() or info.module.startswith("torch.utils.tensorboard")


def _has_variables(container: object, length: int) -> bool:
    if length > MAX_ARRAYS:
        return False
    values = _values(container)
    if any(map(native.is_large_array, values)) or any(map(native.is_sharded, values)):
        return True
    is_mapping = info_of(type(container)).base in members.MAPPINGS
    if length <= (MAX_KEYS if is_mapping else MAX_ELEMENTS):
        return not all(map(is_constant, values)) or any(map(callable, values))
    return length <= MAX_OBJECTS and any(_has_objects(value, MAX_NESTING) for value in values)


def _has_objects(value: object, depth: int) -> bool:
    kind = info_of(type(value)).kind
    if kind != "container":
        return kind not in ("constant", "array") or native.is_large_array(value)
    if not depth or members.length_of(value) > MAX_ELEMENTS:
        return False
    return any(_has_objects(item, depth - 1) for item in _values(value))


def _values(container: object) -> list[object]:
    return list(members.members_of(container).values())


def _address_of(value: Any) -> int:
    """Return where the elements of a dense tensor are, or this rank's part of a DTensor; else 0."""
    if not issubclass(type(value), Tensor):
        return 0
    tensor = native.local_of(value) if native.is_sharded(value) else value
    return tensor.data_ptr() if native.is_dense(tensor) and tensor.numel() else 0


def _layout(tensor: Tensor) -> object:
    form = tensor.dtype, tensor.shape, tensor.stride()
    return _address_of(tensor), native.is_sharded(tensor), form


def reference_to(value: object) -> Callable[[], Any]:
    """Return a weak reference to ``value`` if possible, else a callable that holds it strongly.

    Tensors that PyTorch may swap are held strongly, since it refuses to swap one that has weak references.
    """
    swaps_all = torch.__future__.get_swap_module_params_on_conversion()
    if issubclass(type(value), Tensor) and (swaps_all or type(value) not in (Tensor, nn.Parameter)):
        return lambda: value
    try:
        return weakref.ref(value)
    except TypeError:
        return lambda: value
