"""Names the objects that every process builds before its first step, so that copies can refer to them."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from torch import Tensor

from distroml.runtime.training.state.changes.observed.marks import THOROUGH, mark_of
from distroml.runtime.training.state.values.seeding import is_seeded
from distroml.runtime.training.state.values.variables import native, policy
from distroml.runtime.training.state.values.variables.kinds import info_of


class Originals:
    """A registry of the objects that every process builds, under keys that are the same in all processes.

    Layers and large arrays are held by weak reference.
    """

    def __init__(self) -> None:
        self._keys: dict[int, str] = {}
        self._objects: dict[str, Callable[[], Any]] = {}
        self._apart: set[str] = set()
        self._marks: dict[str, object] = {}
        self._weights: dict[int, Callable[[], Any]] = {}

    def add(self, key: str, value: object, *, is_apart: bool = False) -> str:
        """Register an object and return its key. An object that is already registered retains its earlier key.

        Args:
            is_apart: whether the object's contents are tracked or restored separately.
        """
        if (known := self.key_of(value)) is not None:
            return known
        info, is_large = info_of(type(value)), native.is_large_array(value)
        is_weak = is_large or info.is_layer or info.kind == "opaque" or self._is_weight(value)
        self._keys[id(value)] = key
        self._objects[key] = policy.reference_to(value) if is_weak else lambda: value
        if is_apart or info.kind in ("function", "scope"):
            self._apart.add(key)
        elif is_large or info.kind not in ("array", "container", "generator"):
            self._marks[key] = self.mark(value, THOROUGH)
        return key

    def follow_weights(self, tensors: Iterable[Tensor]) -> None:
        """Record the storages of the models' tensors, so that views of them are not treated as separate state."""
        storages = (tensor.untyped_storage() for tensor in tensors if native.is_dense(tensor))
        self._weights = {id(storage): policy.reference_to(storage) for storage in storages}

    def key_of(self, value: object) -> str | None:
        key = self._keys.get(id(value))
        return key if key is not None and self._objects[key]() is value else None

    def find(self, key: str | None) -> Any:
        """Return the object with this key, or None."""
        return self._objects[key]() if key in self._objects else None

    def is_apart(self, value: Any) -> bool:
        """Return whether a value's contents are tracked separately, and so excluded from its holder's fingerprint."""
        if self.key_of(value) in self._apart or self._is_weight(value):
            return True
        return info_of(type(value)).kind == "generator" and is_seeded(value)

    def needs_no_copy(self, original: object) -> bool:
        """Return whether another process's object with the same key can stand for this one."""
        key = self.key_of(original)
        return self.is_apart(original) or (
            key in self._marks and self._marks[key] == self.mark(original, THOROUGH)
        )

    def mark(self, value: object, budget: int) -> object:
        """Return a value's fingerprint (see ``marks.mark_of``), or its identity if reading it fails."""
        try:
            return mark_of(value, self.is_apart, budget)
        except Exception:
            return id(value)

    def _is_weight(self, value: Any) -> bool:
        if not (issubclass(type(value), Tensor) and native.is_dense(value)):
            return False
        storage = value.untyped_storage()
        return id(storage) in self._weights and self._weights[id(storage)]() is storage
