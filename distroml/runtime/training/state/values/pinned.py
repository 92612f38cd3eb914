"""Fast asynchronous copies of accelerator tensors into pinned host memory."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor

from distroml.runtime.checkpoint.format.shard_file import TensorBytes
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.state.values.tensor_bytes import (
    ALIGNMENT,
    buffer_bytes,
    copy_into,
    dtype_name,
    tensor_view,
)

BLOCK_BYTES = 2**32
"""The most that is pinned at once, unless one tensor is larger."""


class PinnedMemory:
    """A reusable pinned buffer for device-to-host copies. Each ``copy`` overwrites the previous result.

    Args:
        slower: the operations to name in the warning if memory cannot be pinned, or an empty string for no warning.
    """

    def __init__(self, slower: str) -> None:
        self._slower = slower
        self._blocks: list[Tensor] = []
        self._pins = True
        self._forms: list[tuple[torch.Size, torch.dtype]] = []
        self._views: list[Tensor] = []
        """One view into the blocks for each entry of ``_forms``."""

    def make_room(self, tensors: Sequence[Tensor]) -> None:
        """Allocate the pinned memory for ``tensors`` in advance, which takes much longer than copying them."""
        forms = [(tensor.shape, tensor.dtype) for tensor in tensors]
        if forms == self._forms:
            return
        sizes = [tensor.nbytes for tensor in tensors]
        block_sizes, places = pack(sizes, [len(block) for block in self._blocks])
        self._blocks += map(self.new_block, block_sizes[len(self._blocks) :])
        self._forms, self._views = (
            forms,
            [
                self._blocks[block][at : at + size].view(dtype).view(shape)
                for (shape, dtype), size, (block, at) in zip(forms, sizes, places, strict=True)
            ],
        )

    def copy(self, tensors: Sequence[Tensor], *, waits: bool = True) -> list[Tensor]:
        """Copy device tensors into the pinned buffer, and return contiguous views of the copies.

        With ``waits``, synchronize once per device. Otherwise the copies are only queued on the current streams.
        """
        self.make_room(tensors)
        for view, tensor in zip(self._views, tensors, strict=True):
            view.copy_(tensor.detach(), non_blocking=True)
        # Wait on the stream directly, since a group's wait returns early on failure. No collective is queued between
        # steps.
        for device in {tensor.device for tensor in tensors if waits}:
            torch.accelerator.current_stream(device).synchronize()
        return list(self._views)

    def new_block(self, size_bytes: int) -> Tensor:
        if self._pins:
            try:
                return torch.empty(size_bytes, dtype=torch.uint8, device="cpu", pin_memory=True)
            except RuntimeError as error:
                self._pins = False
                if self._slower:
                    say(
                        f"distroml: {self._slower} are slower, since {size_bytes} bytes of host memory cannot be pinned for the "
                        f"copy of the state: {error}"
                    )
        return torch.empty(size_bytes, dtype=torch.uint8, device="cpu")


def by_memory(tensors: Mapping[str, Tensor]) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """Split tensors into those on the CPU and those on accelerators."""
    on_host = {name: tensor for name, tensor in tensors.items() if tensor.is_cpu}
    return on_host, {name: tensor for name, tensor in tensors.items() if name not in on_host}


def copies_to_write(
    tensors: Mapping[str, Tensor], buffer: Callable[[int], memoryview], pinned: PinnedMemory
) -> list[TensorBytes]:
    """Copy CPU tensors into ``buffer(size)`` and device tensors into ``pinned``, and return them in order."""
    on_host, on_device = by_memory(tensors)
    copies = {copy.name: copy for copy in copy_into(buffer(buffer_bytes(on_host)), on_host)}
    for name, tensor in zip(on_device, pinned.copy([*on_device.values()]), strict=True):
        copies[name] = TensorBytes(
            name, dtype_name(tensor.dtype), tuple(tensor.shape), tensor_view(tensor)
        )
    return [copies[name] for name in tensors]


def pack(sizes: Sequence[int], blocks: Sequence[int]) -> tuple[list[int], list[tuple[int, int]]]:
    """Pack tensors of the byte ``sizes`` into memory blocks, adding to the existing ``blocks`` as needed.

    PyTorch rounds pinned allocations up to a power of two and caches freed ones. Blocks therefore have such sizes, hold
    several tensors, and are never freed.

    Returns:
        The sizes of all blocks, and each tensor's block and offset.
    """
    aligned = [max(1, -(-size // ALIGNMENT)) * ALIGNMENT for size in sizes]
    blocks, used, left = list(blocks), [0] * len(blocks), sum(aligned)
    places = [(0, 0)] * len(sizes)
    for index, size in sorted(enumerate(aligned), key=lambda item: -item[1]):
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
