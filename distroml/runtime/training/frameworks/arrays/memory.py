"""Conversion between PyTorch tensors, which own the memory, and the NumPy arrays that frameworks use."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.training.frameworks.arrays.engine import Arrays

ALIGNMENT_BYTES = 64
"""The alignment below which TensorFlow aborts. PyTorch allocations meet it, but gradients in a bucket may not."""
_OF_SIZE = {1: "uint8", 2: "int16"}
"""Integer dtypes, by size in bytes, through which bfloat16 and float8 data is passed between PyTorch and NumPy.

Neither library converts these types directly. JAX and Keras register them with NumPy by name.
"""
_ONLY_BY_NAME = ("bfloat16", "float8")


def as_array(tensor: Tensor) -> NDArray[Any]:
    """Return a tensor as a NumPy view, or as a copy if it is not contiguous and aligned."""
    tensor = tensor.detach()
    if tensor.data_ptr() % ALIGNMENT_BYTES or not tensor.is_contiguous():
        tensor = tensor.clone(memory_format=torch.contiguous_format)
    name = str(tensor.dtype).removeprefix("torch.")
    if name.startswith(_ONLY_BY_NAME):
        return tensor.view(getattr(torch, _OF_SIZE[tensor.itemsize])).numpy().view(name)
    return tensor.numpy()


def as_arrays(tensors: Mapping[str, Tensor]) -> dict[str, NDArray[Any]]:
    return {name: as_array(tensor) for name, tensor in tensors.items()}


def as_tensor(value: Any, name: str) -> Tensor:
    """Return a tensor view of an array, which the caller must not write to.

    Raises:
        DistroMLError: it has a type that cannot be saved.
    """
    array = np.asarray(value, order="C")
    dtype = getattr(torch, array.dtype.name, None)
    if not isinstance(dtype, torch.dtype) or array.dtype.name in ("int4", "uint4", "int2", "uint2"):
        raise DistroMLError(
            f"'{name}' has the type {array.dtype}, which checkpoints cannot hold. Use floats, integers or booleans."
        )
    if array.dtype.name.startswith(_ONLY_BY_NAME):
        return torch.from_dlpack(array.view(_OF_SIZE[array.itemsize])).view(dtype)
    return torch.from_dlpack(array)


def overwrite(groups: Iterable[tuple[Mapping[str, Tensor], Arrays]]) -> None:
    """Copy each group's arrays into its tensors of the same names.

    Raises:
        DistroMLError: names, shapes or types differ; nothing has been changed then.
    """
    pairs = [pair for tensors, arrays in groups for pair in _paired(tensors, arrays)]
    # A result may alias a tensor that is about to be overwritten, such as old weights returned as a slot.
    written = {target.data_ptr() for target, _ in pairs}
    pairs = [(target, new.clone() if new.data_ptr() in written else new) for target, new in pairs]
    for target, new in pairs:
        target.detach().copy_(new)


def _paired(tensors: Mapping[str, Tensor], arrays: Arrays) -> Iterable[tuple[Tensor, Tensor]]:
    if odd := sorted(tensors.keys() ^ arrays.keys()):
        raise DistroMLError(
            f"A step has added or removed '{odd[0]}'. All state must be there from the beginning, and stay."
        )
    for name, target in tensors.items():
        new = as_tensor(arrays[name], name)
        if (new.dtype, new.shape) != (target.dtype, target.shape):
            raise DistroMLError(
                f"'{name}' was {form_of(target)}, and a step has made it {form_of(new)}. Create it with its final type and shape."
            )
        yield target, new


def form_of(tensor: Tensor) -> str:
    return f"{str(tensor.dtype).removeprefix('torch.')} {list(tensor.shape)}"
