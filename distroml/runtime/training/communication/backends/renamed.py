"""Calls the functions that torch has renamed or moved since 2.8."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as c10d
from torch import Tensor

from distroml.runtime.training import torch_compat


def all_to_all_single(group: c10d.ProcessGroup, *arguments: Any) -> c10d.Work:
    name = _if_present("all_to_all_single") or "alltoall_base"
    return getattr(group, name)(*arguments)


def all_gather_single(group: c10d.ProcessGroup, output: Tensor, own: Tensor) -> c10d.Work:
    name = _if_present("all_gather_single") or torch_compat.FORMER_ALL_GATHER
    return getattr(group, name)(output, own)


def reduce_scatter_single(group: c10d.ProcessGroup, output: Tensor, values: Tensor) -> c10d.Work:
    name = _if_present("reduce_scatter_single") or torch_compat.FORMER_REDUCE_SCATTER
    return getattr(group, name)(output, values)


def empty_cache(device: torch.device) -> None:
    """Return the unused memory of a GPU's allocator to the driver. In torch 2.8 only the vendor's module can do that."""
    for module in (torch.accelerator, torch.get_device_module(device)):
        if hasattr(module, "empty_cache"):
            module.empty_cache()
            return


def _if_present(method: str) -> str:
    return method if hasattr(c10d.ProcessGroup, method) else ""
