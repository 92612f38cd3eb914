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
"""The size above which a non-persistent buffer is treated as a local cache and is not averaged."""


class _Buffer(NamedTuple):
    module: nn.Module
    name: str
    path: str
    first: Tensor
    """The original tensor, which receives the mean. A tensor assigned later may share memory with another."""

    @property
    def is_persistent(self) -> bool:
        return self.name not in non_persistent_buffers(self.module)

    @property
    def present(self) -> Tensor | None:
        """The module's current tensor, or None if it was removed or changed its shape or dtype."""
        tensor, form = (
            buffer_table(self.module).get(self.name),
            (self.first.dtype, self.first.shape),
        )
        return tensor if tensor is not None and (tensor.dtype, tensor.shape) == form else None


class Buffers:
    """The buffers to average over the ranks, collected from ``modules`` when the loop starts."""

    def __init__(self, modules: Mapping[str, nn.Module]) -> None:
        buffers = (
            _Buffer(module, name, f"{prefix}.{name}".lstrip("."), tensor)
            for prefix, module in modules.items()
            for name, tensor in buffer_table(module).items()
            if tensor is not None and tensor.nbytes
        )
        averaged = (
            buffer
            for buffer in buffers
            if buffer.is_persistent or buffer.first.nbytes <= MAX_CACHE_BYTES
        )
        self._all = sorted(averaged, key=lambda buffer: -buffer.first.element_size())

    def persistent(self) -> list[Tensor]:
        """Return the current tensors of the persistent buffers."""
        tensors = (buffer.present for buffer in self._all if buffer.is_persistent)
        return [tensor for tensor in tensors if tensor is not None]

    def packed(self) -> bytes:
        """Serialize this rank's buffer values for ``average``."""
        tensors = [
            buffer.first if buffer.present is None else buffer.present for buffer in self._all
        ]
        # Clone first, because a tensor whose bytes were viewed can no longer be resized.
        return b"".join(tensor_view(tensor.clone()) for tensor in on_host(tensors))

    def average(self, by_rank: list[bytes]) -> None:
        """Set each buffer to its mean over the ranks, or to rank 0's value if it holds integers."""
        packed = torch.frombuffer(bytearray().join(by_rank), dtype=torch.uint8)
        parts = packed.view(len(by_rank), -1).split(
            [buffer.first.nbytes for buffer in self._all], dim=1
        )
        means = [_mean(part, buffer.first) for buffer, part in zip(self._all, parts, strict=True)]
        if device := next(
            (buffer.first.device for buffer in self._all if not buffer.first.is_cpu), None
        ):
            means = on_device(means, device)
        for buffer, mean in zip(self._all, means, strict=True):
            if buffer.present is not None:
                buffer.first.data.copy_(mean)
                buffer_table(buffer.module)[buffer.name] = buffer.first
            elif buffer.is_persistent:
                guesses.unsure(
                    buffer.path,
                    f"The buffer '{buffer.path}' changed its shape or type within the loop.",
                    "It is no longer averaged over the ranks.",
                    "Register it with its final shape and type.",
                )


def _mean(packed: Tensor, like: Tensor) -> Tensor:
    rows = packed.clone(memory_format=torch.contiguous_format).view(like.dtype)
    shares = torch.full((len(rows),), 1 / len(rows), dtype=torch.float64)
    mean = merged(Rule.RUNNING, rows[0], rows, shares)
    assert mean is not None  # this rule covers all values
    return mean.view(like.shape)
