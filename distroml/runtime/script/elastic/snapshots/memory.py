"""The memory of snapshots. It is the host's, whatever the device: there a copy would nearly double what a rank needs."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.state.values.pinned import PinnedMemory

Parts = Mapping[int, dict[str, Tensor]]
"""Tensors by name, for the common part of a snapshot and for each of its pieces."""


class SnapshotMemory:
    """Makes copies of the state on ``device``."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._pinned = PinnedMemory("steps")

    def copy(self, live: Parts, former: Parts | None) -> Parts:
        """Copies that are complete on return, also if a rank is lost meanwhile.

        Args:
            former: those of the only snapshot there is. They are emptied, and their memory is reused. None: all earlier
                copies stay as they are.
        """
        if former is None:
            return {part: host_copies(tensors) for part, tensors in live.items()}
        copies = {}
        for part, tensors in live.items():
            memory = former.get(part, {}) if self._device == CPU else {}  # else it may be a block's
            on_host = {name: one for name, one in tensors.items() if one.device == CPU}
            copies[part] = tensors | {
                name: _copy(one, memory.get(name)) for name, one in on_host.items()
            }
        for tensors in former.values():
            tensors.clear()  # what came from a file or another rank goes before more is pinned
        if self._device != CPU:
            self._fetch(list(copies.values()))
        return copies

    def close(self) -> None:
        self._pinned.close()

    def _fetch(self, parts: list[dict[str, Tensor]]) -> None:
        """Replace the tensors of the device by copies, with one wait for all."""
        found = [(part, name) for part in parts for name in part if part[name].device != CPU]
        copies = self._pinned.copy([part[name] for part, name in found])
        for (part, name), copy in zip(found, copies, strict=True):
            part[name] = copy


def host_copies(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Copies in new memory."""
    return {name: one.to(CPU, copy=True) for name, one in tensors.items()}


def _copy(tensor: Tensor, memory: Tensor | None) -> Tensor:
    if memory is None or (memory.shape, memory.dtype) != (tensor.shape, tensor.dtype):
        return tensor.clone()
    return memory.copy_(tensor)
