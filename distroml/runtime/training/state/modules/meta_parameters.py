"""Hollow parameters: they have a shape, a type and a device, but their elements are elsewhere.

All elements are one NaN, so that code which reads them by mistake cannot get a plausible result.
"""

from __future__ import annotations

import math
from weakref import WeakSet

import torch
from torch import Tensor, nn

from distroml.runtime.training import torch_compat
from distroml.runtime.training.state import arithmetic_flags

_storages: WeakSet[torch.UntypedStorage] = WeakSet()


def hollow(parameter: nn.Parameter, device: torch.device) -> None:
    """Free a parameter's memory in place, keeping its identity, shape and dtype."""
    has_nan = parameter.is_floating_point() or parameter.is_complex()
    element = torch.full((), math.nan if has_nan else 0, dtype=parameter.dtype, device=device)
    _storages.add(element.untyped_storage())
    fill(parameter, element.expand(parameter.shape))


def is_hollow(tensor: Tensor) -> bool:
    """Return whether a tensor is a parameter whose memory ``hollow`` has freed, or a view of one."""
    is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided
    return is_plain and tensor.untyped_storage() in _storages


def fill(tensor: Tensor, values: Tensor) -> None:
    """Make ``values`` the memory of a parameter or buffer, which stays the same object."""
    if not tensor.is_meta:
        tensor.data = values
        return
    # An assignment to ``data`` cannot leave the meta device.
    other = torch_compat.make_subclass(type(tensor), values, tensor.requires_grad)
    torch_compat.swap_contents(tensor, other)
    for table in torch_compat.TENSOR_HOOKS if arithmetic_flags.keeps_tensor_hooks() else ():
        # The object has kept its hooks, but autograd knows them only of what is now ``other``.
        if (hooks := getattr(tensor, table)) is not None:
            setattr(tensor, table, hooks)
