"""Averages the buffers of a script's modules over its ranks, such as BatchNorm's statistics."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor, nn

from distroml.runtime.training.communication.staging import on_device, on_host
from distroml.runtime.training.state import guesses
from distroml.runtime.training.state.changes.rules import Rule, merged
from distroml.runtime.training.state.values.tensor_bytes import tensor_view
from distroml.runtime.training.torch_compat import buffer_table, non_persistent_buffers

MAX_CACHE_BYTES = 64 * 1024
"""A larger buffer that is not persistent is a cache, and stays with its rank."""


class _Buffer(NamedTuple):
    module: nn.Module
    name: str
    path: str
    first: Tensor
    """The mean goes into this tensor, since one that was assigned later may share its memory with something else."""

    @property
    def is_persistent(self) -> bool:
        return self.name not in non_persistent_buffers(self.module)

    @property
    def present(self) -> Tensor | None:
        """The module's tensor, unless it has changed its shape or type."""
        tensor, form = (
            buffer_table(self.module).get(self.name),
            (self.first.dtype, self.first.shape),
        )
        return tensor if tensor is not None and (tensor.dtype, tensor.shape) == form else None


class Buffers:
    """Holds the buffers that ``modules`` have when the loop begins."""

    def __init__(self, modules: Mapping[str, nn.Module]) -> None:
        found = (
            _Buffer(module, name, f"{prefix}.{name}".lstrip("."), tensor)
            for prefix, module in modules.items()
            for name, tensor in buffer_table(module).items()
            if tensor is not None and tensor.nbytes
        )
        kept = (one for one in found if one.is_persistent or one.first.nbytes <= MAX_CACHE_BYTES)
        self._all = sorted(kept, key=lambda one: -one.first.element_size())

    def persistent(self) -> list[Tensor]:
        """Return the modules' present tensors of those that are saved."""
        tensors = (buffer.present for buffer in self._all if buffer.is_persistent)
        return [tensor for tensor in tensors if tensor is not None]

    def packed(self) -> bytes:
        """Return this rank's values, for ``average``."""
        tensors = [one.first if one.present is None else one.present for one in self._all]
        # Of copies, since a tensor whose bytes were viewed cannot be resized any more.
        return b"".join(tensor_view(one.clone()) for one in on_host(tensors))

    def average(self, by_rank: list[bytes]) -> None:
        """Give each buffer the mean over the ranks, or rank 0's value if it holds integers."""
        packed = torch.frombuffer(bytearray().join(by_rank), dtype=torch.uint8)
        parts = packed.view(len(by_rank), -1).split([one.first.nbytes for one in self._all], dim=1)
        means = [_mean(part, one.first) for one, part in zip(self._all, parts, strict=True)]
        if device := next((one.first.device for one in self._all if not one.first.is_cpu), None):
            means = on_device(means, device)
        for one, mean in zip(self._all, means, strict=True):
            if one.present is not None:
                one.first.data.copy_(mean)
                buffer_table(one.module)[one.name] = one.first
            elif one.is_persistent:
                guesses.unsure(
                    one.path,
                    f"The buffer '{one.path}' changed its shape or type within the loop.",
                    "It is no longer averaged over the ranks.",
                    "Register it with its final shape and type.",
                )


def _mean(packed: Tensor, like: Tensor) -> Tensor:
    rows = packed.clone(memory_format=torch.contiguous_format).view(like.dtype)
    shares = torch.full((len(rows),), 1 / len(rows), dtype=torch.float64)
    mean = merged(Rule.RUNNING, rows[0], rows, shares)
    assert mean is not None  # this rule covers all values
    return mean.view(like.shape)
