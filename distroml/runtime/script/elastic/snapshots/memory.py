"""The memory of snapshots. It is the host's, whatever the device: there a copy would nearly double what a rank needs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.state.values.tensor_bytes import ALIGNMENT

BLOCK_BYTES = 2**32
"""The most that is pinned at once, unless one tensor is larger."""

Parts = Mapping[int, dict[str, Tensor]]
"""Tensors by name, for the common part of a snapshot and for each of its pieces."""


class SnapshotMemory:
    """Makes copies of the state on ``device``."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._blocks: list[Tensor] = []
        self._pins = True
        self._forms: list[tuple[torch.Size, torch.dtype]] = []
        self._views: list[Tensor] = []
        """Of the blocks, one for each form."""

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
        self._blocks, self._forms, self._views = [], [], []

    def _fetch(self, parts: list[dict[str, Tensor]]) -> None:
        """Replace the tensors of the device by copies, with one wait for all."""
        found = [(part, name) for part in parts for name in part if part[name].device != CPU]
        forms = [(part[name].shape, part[name].dtype) for part, name in found]
        if forms != self._forms:
            self._forms, self._views = forms, self._lay_out(forms)
        for (part, name), view in zip(found, self._views, strict=True):
            part[name] = view.copy_(part[name], non_blocking=True)
        # Not the group's wait, which a failure ends early. No exchange is queued here any more.
        torch.accelerator.current_stream(self._device).synchronize()

    def _lay_out(self, forms: list[tuple[torch.Size, torch.dtype]]) -> list[Tensor]:
        sizes = [shape.numel() * dtype.itemsize for shape, dtype in forms]
        block_sizes, places = pack(sizes, [len(block) for block in self._blocks])
        self._blocks += map(self._new_block, block_sizes[len(self._blocks) :])
        return [
            self._blocks[block][at : at + size].view(dtype).view(shape)
            for (shape, dtype), size, (block, at) in zip(forms, sizes, places, strict=True)
        ]

    def _new_block(self, size_bytes: int) -> Tensor:
        if self._pins:
            try:
                return torch.empty(size_bytes, dtype=torch.uint8, device=CPU, pin_memory=True)
            except RuntimeError as error:
                self._pins = False
                say(
                    f"distroml: steps are slower, since {size_bytes} bytes of host memory cannot be pinned for the copy of "
                    f"the state: {error}"
                )
        return torch.empty(size_bytes, dtype=torch.uint8, device=CPU)


def pack(sizes: Sequence[int], blocks: Sequence[int]) -> tuple[list[int], list[tuple[int, int]]]:
    """Place tensors of these sizes in ``blocks`` and as many more as it takes; all in bytes.

    Torch rounds pinned memory up to a power of two and keeps what is freed. So blocks have such sizes, are shared, and stay.

    Returns:
        The sizes of all blocks, and each tensor's block and offset.
    """
    aligned = [max(1, -(-size // ALIGNMENT)) * ALIGNMENT for size in sizes]
    blocks, used, left = list(blocks), [0] * len(blocks), sum(aligned)
    places = [(0, 0)] * len(sizes)
    for index, size in sorted(enumerate(aligned), key=lambda one: -one[1]):
        fitting = (block for block, room in enumerate(blocks) if used[block] + size <= room)
        block = next(fitting, len(blocks))
        if block == len(blocks):
            filled = min(BLOCK_BYTES, 1 << (left.bit_length() - 1))
            blocks.append(max(filled, 1 << (size - 1).bit_length()))
            used.append(0)
        places[index] = block, used[block]
        used[block] += size
        left -= size
    return blocks, places


def host_copies(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Copies in new memory."""
    return {name: one.to(CPU, copy=True) for name, one in tensors.items()}


def _copy(tensor: Tensor, memory: Tensor | None) -> Tensor:
    if memory is None or (memory.shape, memory.dtype) != (tensor.shape, tensor.dtype):
        return tensor.clone()
    return memory.copy_(tensor)
