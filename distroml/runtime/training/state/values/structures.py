"""Flattens batches and model outputs into plain data and tensors for sending to another rank.

Pickle would run whatever code the bytes name. Here the only classes that can be made are containers which the process has
loaded anyway: named tuples, dataclasses and mappings.
"""

from __future__ import annotations

import dataclasses
import sys
from collections import UserDict, defaultdict
from collections.abc import Callable
from functools import reduce
from typing import Any

from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.training.state.values.plain_values import Aside, from_plain, to_plain
from distroml.runtime.training.state.values.tensor_bytes import why_not_storable


def flatten(
    value: Any, whole: Callable[[Tensor], Tensor] = lambda tensor: tensor
) -> tuple[Any, dict[str, Tensor]]:
    """Split ``value`` into a plain structure and its tensors, whose names depend only on that structure.

    Args:
        whole: converts each tensor in ``value`` to the plain tensor to send.

    Raises:
        DistroMLError: ``value`` contains an unsupported type.
    """
    aside = Aside()
    return _structure(value, aside, whole), aside.tensors


def _structure(value: Any, aside: Aside, whole: Callable[[Tensor], Tensor]) -> list[Any]:
    kind, name = type(value), str(len(aside.tensors))
    if isinstance(value, Tensor) and not why_not_storable(value):
        return ["tensor", aside.put(whole(value), name)]
    if _container(kind.__module__, kind.__qualname__) is kind:
        items = [_structure(item, aside, whole) for item in _items_of(value)]
        return ["container", kind.__module__, kind.__qualname__, items]
    plain = to_plain(value, name, aside)
    if aside.problems or type(from_plain(plain, aside.tensors)) is not kind:
        is_cache = kind.__module__ == "transformers.cache_utils"
        what = why_not_storable(value) if isinstance(value, Tensor) else f"a {kind.__qualname__}"
        raise DistroMLError(
            f"A batch, or what the model or one of its layers returns, has {what}, which cannot be sent to another worker. Use "
            "dense tensors, arrays, numbers and texts, in tuples, lists, dicts, or dataclasses defined at the top of a module."
            + (" Or set use_cache=False in the model's config." if is_cache else "")
        )
    return ["plain", plain]


def _items_of(container: Any) -> list[Any]:
    if isinstance(container, dict | UserDict):
        return list(container.items())
    if dataclasses.is_dataclass(container):
        return [
            (field.name, getattr(container, field.name)) for field in dataclasses.fields(container)
        ]
    return list(container)


def unflatten(structure: Any, tensors: dict[str, Tensor]) -> Any:
    """Rebuild a value from the structure and tensors that ``flatten`` returned."""
    match structure:
        case ["tensor", name]:
            return tensors[name]
        case ["container", module, name, items]:
            kind = _container(module, name)
            if kind is None:
                raise DistroMLError(
                    f"Another worker sent a {module}.{name}, which is not a container type known to this worker. Import it at the top of "
                    "the adapter's module."
                )
            return _filled(kind, [unflatten(item, tensors) for item in items])
    return from_plain(structure[1], tensors)


def _filled(kind: Any, items: list[Any]) -> Any:
    if issubclass(kind, dict | UserDict):
        has_fields = dataclasses.is_dataclass(kind)  # as the outputs of Hugging Face's models
        return kind(**dict(items)) if has_fields else kind(dict(items))
    if issubclass(kind, tuple):
        return tuple.__new__(kind, items)
    if kind is list:
        return items
    instance = object.__new__(kind)  # its __post_init__ has done its work already
    for name, value in items:
        object.__setattr__(instance, name, value)
    return instance


def _container(module: str, name: str) -> type | None:
    """Return the named class if it is already imported and is a supported container, else None."""
    kind: Any = reduce(
        lambda at, part: getattr(at, part, None), name.split("."), sys.modules.get(module)
    )
    if not isinstance(kind, type) or issubclass(kind, defaultdict):
        return None
    is_sequence = kind in (list, tuple) or (issubclass(kind, tuple) and hasattr(kind, "_fields"))
    fits = is_sequence or issubclass(kind, dict | UserDict) or dataclasses.is_dataclass(kind)
    return kind if fits else None
