"""Batches, activations and outputs as bytes, and back.

Pickle would run whatever code the bytes name. Here the only classes that can be made are containers which the process has
loaded anyway: named tuples, dataclasses and mappings.
"""

from __future__ import annotations

import dataclasses
import sys
from collections import UserDict, defaultdict
from functools import reduce
from typing import Any, NamedTuple

import msgspec
import torch
from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.training.state.values.memory_layout import kept_strides, once
from distroml.runtime.training.state.values.plain_values import Aside, from_plain, to_plain
from distroml.runtime.training.state.values.tensor_bytes import why_not_storable
from distroml.runtime.training.strategies.mesh.tensor.sliced import gathered

ALIGNMENT = 16
"""Bytes of the widest type of element."""


class Form(msgspec.Struct, array_like=True):
    """The metadata that a tensor's bytes do not hold. Strides decide in which order later sums add."""

    at: int
    dtype: str
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    is_on_host: bool
    requires_grad: bool
    stays_on_gpu: bool


class Outline(msgspec.Struct, array_like=True):
    """A value without the bytes of its tensors."""

    structure: Any
    forms: dict[str, Form]
    gpu_bytes: int = 0
    """How many bytes have stayed on a GPU."""


class Packed(NamedTuple):
    """A value as it travels."""

    outline: Outline
    on_host: Tensor
    on_gpu: Tensor | None = None


def pack(value: Any, gpu: torch.device | None = None) -> Packed:
    """A copy of ``value``, with the bytes of all its tensors in one on the host.

    Args:
        gpu: where its floating-point and complex tensors stay instead. Not its others: a stage computes on what an aborted
            exchange has left, and a wrong index fails an assertion on the GPU, which that process cannot use again.
    """
    structure, tensors = flatten(value)
    forms, sizes_bytes = {}, {True: 0, False: 0}
    for name, one in tensors.items():
        dtype = str(one.dtype).removeprefix("torch.")
        is_inexact = one.is_floating_point() or one.is_complex()
        stays = gpu is not None and not one.is_cpu and is_inexact and one.numel() > 0
        at, strides = sizes_bytes[stays], kept_strides(one)
        forms[name] = Form(
            at, dtype, tuple(one.shape), strides, one.is_cpu, one.requires_grad, stays
        )
        sizes_bytes[stays] += -(-one.nbytes // ALIGNMENT) * ALIGNMENT
    gpu_bytes = sizes_bytes[True]
    packed = Packed(
        Outline(structure, forms, gpu_bytes),
        torch.zeros(sizes_bytes[False], dtype=torch.uint8),
        torch.zeros(gpu_bytes, dtype=torch.uint8, device=gpu) if gpu_bytes else None,
    )
    for name, one in tensors.items():
        _within(packed, forms[name]).copy_(one.detach())
    return packed


def unpack(packed: Packed, device: torch.device) -> Any:
    """A new copy of what was packed. Tensors that needed gradients are leaves that do."""
    tensors = {}
    for name, form in packed.outline.forms.items():
        values = _within(packed, form)
        where = packed.on_host.device if form.is_on_host else device
        tensor = torch.empty_strided(form.shape, form.strides, dtype=values.dtype, device=where)
        once(tensor).copy_(once(values, form.strides))
        tensors[name] = tensor.requires_grad_(form.requires_grad)
    return unflatten(packed.outline.structure, tensors)


def _within(packed: Packed, form: Form) -> Tensor:
    data = packed.on_gpu if form.stays_on_gpu and packed.on_gpu is not None else packed.on_host
    elements = data[form.at :].view(getattr(torch, form.dtype))
    return elements[: torch.Size(form.shape).numel()].view(form.shape)


def cloned(value: Any) -> Any:
    """A copy that gradients flow through. Unlike an unpacked leaf it may be changed in place."""
    structure, tensors = flatten(value)
    return unflatten(structure, {name: tensor.clone() for name, tensor in tensors.items()})


def flatten(value: Any) -> tuple[Any, dict[str, Tensor]]:
    """The structure of ``value`` as plain data, and its tensors under names that depend on the structure alone.

    Tensors in slices become whole, so all ranks that have slices of them call it together.

    Raises:
        DistroMLError: something in it cannot be sent.
    """
    aside = Aside()
    return _structure(value, aside), aside.tensors


def _structure(value: Any, aside: Aside) -> list[Any]:
    kind, name = type(value), str(len(aside.tensors))
    if isinstance(value, Tensor) and not why_not_storable(value):
        return ["tensor", aside.put(gathered(value), name)]
    if _container(kind.__module__, kind.__qualname__) is kind:
        items = [_structure(item, aside) for item in _items_of(value)]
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
        return [(one.name, getattr(container, one.name)) for one in dataclasses.fields(container)]
    return list(container)


def unflatten(structure: Any, tensors: dict[str, Tensor]) -> Any:
    """Undo ``flatten``."""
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
    made = object.__new__(kind)  # its __post_init__ has done its work already
    for name, value in items:
        object.__setattr__(made, name, value)
    return made


def _container(module: str, name: str) -> type | None:
    """The loaded class of that name, if it is one whose items fully describe it."""
    kind: Any = reduce(
        lambda at, part: getattr(at, part, None), name.split("."), sys.modules.get(module)
    )
    if not isinstance(kind, type) or issubclass(kind, defaultdict):
        return None
    is_sequence = kind in (list, tuple) or (issubclass(kind, tuple) and hasattr(kind, "_fields"))
    fits = is_sequence or issubclass(kind, dict | UserDict) or dataclasses.is_dataclass(kind)
    return kind if fits else None
