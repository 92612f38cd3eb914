"""What a call of torch reads and writes, for the function modes that follow values through a program."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, Final

from torch import Tensor

TO_PYTHON: Final = frozenset(
    ("item", "tolist", "numpy", "equal", "allclose", "is_nonzero", "__array__", "__bool__", "__float__", "__int__", "__index__")
)  # fmt: skip
"""The functions that turn a tensor's values into something that a mode cannot follow."""
_IN_PLACE: Final = frozenset(("__setitem__", "data=", "__ipow__", "__iand__", "__ior__", "__ixor__", "__ifloordiv__"))  # fmt: skip


def name_of(func: Any) -> str:
    """Return the name of a torch function or property, with ``=`` appended for an assignment."""
    name = getattr(func, "__name__", "")
    if name in ("__get__", "__set__"):
        return getattr(func.__self__, "__name__", "") + "=" * (name == "__set__")
    return name


def written_by(name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Tensor]:
    """Return the arguments that a call of the function ``name`` writes to."""
    is_in_place = name in _IN_PLACE or (name.endswith("_") and not name.endswith("__"))
    return tensors_among(kwargs.get("out", args[:1] if is_in_place else ()))


def tensors_among(values: Any) -> list[Tensor]:
    """Return all tensors in nested containers, several times faster than ``tree_leaves``."""
    if isinstance(values, Tensor):
        return [values]
    if isinstance(values, dict):
        values = list(values.values())
    is_nested = isinstance(values, list | tuple | deque)
    return [tensor for value in values for tensor in tensors_among(value)] if is_nested else []
