"""Copies a snapshot's blobs back to the devices from pinned memory, without a wait for each tensor."""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor

from distroml.runtime.script.inside.restore.rollback.staging.pinning import Pinning
from distroml.runtime.script.inside.restore.rollback.staging.streams import event_now, has_streams
from distroml.runtime.training.state.values.pinned import PinnedMemory
from distroml.runtime.training.state.values.tensor_bytes import aligned, flat_bytes

BUFFER_BYTES: Final = 16 * 2**20


class Uploads:
    """The copies of one restoration, which are queued on the current streams. Call ``close`` after the last.

    A device reads what this process has pinned directly. Everything else passes through two pinned buffers in turn: the
    blobs of the node's other ranks, and all blobs in a new process, where pinning them first would take longer than
    this does.
    """

    def __init__(self, pinning: Pinning) -> None:
        self._pinning = pinning
        self._buffers: list[Tensor] = []
        self._used_bytes = 0
        """How much of the first buffer is filled."""
        self._devices: set[torch.device] = set()
        self._reading: list[torch.Event] = []
        """The ends of the copies out of the second buffer."""

    def copy(self, target: Tensor, source: Tensor) -> None:
        """Overwrite ``target`` with a contiguous tensor on the host that has its shape and dtype."""
        if not has_streams(target) or not target.numel():
            target.copy_(source)
            return
        if type(target) not in (Tensor, torch.nn.Parameter) or not target.is_contiguous():
            self.copy(plain := torch.empty_like(source, device=target.device), source)
            target.copy_(plain)
            return
        self._devices.add(target.device)
        into, data = flat_bytes(target.detach()), flat_bytes(source)
        if self._pinning.covers(data):
            for part in self._pinning.parts(data):
                into[part].copy_(data[part], non_blocking=True)
        else:
            for begin in range(0, len(data), BUFFER_BYTES):
                part = slice(begin, begin + BUFFER_BYTES)
                into[part].copy_(self._buffered(data[part]), non_blocking=True)

    def close(self) -> None:
        """Wait until the devices have read everything."""
        for device in self._devices:
            event_now(device).synchronize()

    def _buffered(self, data: Tensor) -> Tensor:
        if not self._buffers:
            self._buffers = [PinnedMemory("").new_block(BUFFER_BYTES) for _ in range(2)]
        if self._used_bytes + len(data) > BUFFER_BYTES:
            earlier, self._reading = self._reading, [*map(event_now, self._devices)]
            for event in earlier:
                event.synchronize()
            self._buffers.reverse()
            self._used_bytes = 0
        begin, self._used_bytes = self._used_bytes, self._used_bytes + aligned(len(data))
        return self._buffers[0][begin : begin + len(data)].copy_(data)
