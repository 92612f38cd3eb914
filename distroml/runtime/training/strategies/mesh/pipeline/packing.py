"""Serializes batches, activations and outputs for messages between stages."""

from __future__ import annotations

from typing import Any, NamedTuple

import msgspec
import torch
from torch import Tensor

from distroml.runtime.training.state.values import structures
from distroml.runtime.training.state.values.memory_layout import kept_strides, once
from distroml.runtime.training.strategies.mesh.tensor.sliced import gathered

ALIGNMENT = 16
"""Bytes of the widest type of element."""


class Form(msgspec.Struct, array_like=True):
    """The offset and metadata of one serialized tensor. Strides are included because they affect summation order."""

    at: int
    dtype: str
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    is_on_host: bool
    requires_grad: bool
    stays_on_gpu: bool


class Outline(msgspec.Struct, array_like=True):
    """The structure and tensor metadata of a serialized value, without the tensors' data."""

    structure: Any
    forms: dict[str, Form]
    gpu_bytes: int = 0
    """The size of the tensor data that is sent from GPU to GPU."""


class Packed(NamedTuple):
    """A serialized value: its outline, and the bytes of its tensors on the host and on a GPU."""

    outline: Outline
    on_host: Tensor
    on_gpu: Tensor | None = None


def pack(value: Any, gpu: torch.device | None = None) -> Packed:
    """Serialize ``value``, copying all its tensors into one host buffer.

    Args:
        gpu: the device on which floating-point and complex GPU tensors stay instead. Other dtypes never do: a stage may
            compute on the garbage of an aborted exchange, and a bad index fails a device assertion, after which the
            process cannot use the GPU.
    """
    structure, tensors = flatten(value)
    forms, sizes_bytes = {}, {True: 0, False: 0}
    for name, tensor in tensors.items():
        dtype = str(tensor.dtype).removeprefix("torch.")
        is_inexact = tensor.is_floating_point() or tensor.is_complex()
        stays = gpu is not None and not tensor.is_cpu and is_inexact and tensor.numel() > 0
        at, strides = sizes_bytes[stays], kept_strides(tensor)
        forms[name] = Form(
            at, dtype, tuple(tensor.shape), strides, tensor.is_cpu, tensor.requires_grad, stays
        )
        sizes_bytes[stays] += -(-tensor.nbytes // ALIGNMENT) * ALIGNMENT
    gpu_bytes = sizes_bytes[True]
    packed = Packed(
        Outline(structure, forms, gpu_bytes),
        torch.zeros(sizes_bytes[False], dtype=torch.uint8),
        torch.zeros(gpu_bytes, dtype=torch.uint8, device=gpu) if gpu_bytes else None,
    )
    for name, tensor in tensors.items():
        _within(packed, forms[name]).copy_(tensor.detach())
    return packed


def unpack(packed: Packed, device: torch.device) -> Any:
    """Deserialize a value into new tensors. Those that required gradients become leaves that require them."""
    tensors = {}
    for name, form in packed.outline.forms.items():
        values = _within(packed, form)
        where = packed.on_host.device if form.is_on_host else device
        tensor = torch.empty_strided(form.shape, form.strides, dtype=values.dtype, device=where)
        once(tensor).copy_(once(values, form.strides))
        tensors[name] = tensor.requires_grad_(form.requires_grad)
    return structures.unflatten(packed.outline.structure, tensors)


def _within(packed: Packed, form: Form) -> Tensor:
    data = packed.on_gpu if form.stays_on_gpu and packed.on_gpu is not None else packed.on_host
    elements = data[form.at :].view(getattr(torch, form.dtype))
    return elements[: torch.Size(form.shape).numel()].view(form.shape)


def cloned(value: Any) -> Any:
    """Return a differentiable copy of ``value`` which, unlike an unpacked leaf, may be modified in place."""
    structure, tensors = flatten(value)
    return structures.unflatten(
        structure, {name: tensor.clone() for name, tensor in tensors.items()}
    )


def flatten(value: Any) -> tuple[Any, dict[str, Tensor]]:
    """Split ``value`` into its structure and its tensors. Sliced tensors are gathered, so all their ranks must call
    this.
    """
    return structures.flatten(value, gathered)
