"""Queues the copies that may last until the next update, a few at a time.

Queued all at once, they would overfill the stream, which takes about 1,000 launches and then blocks the host. The script's
own copies to the host, such as that of ``.item()``, would also wait behind them, since all share one engine.

The bytes pass through a small buffer on the device, and are summed there. The sums thus describe what reaches the host,
even if the script changes a tensor and changes it back, as it does to evaluate a moving average.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Final

import torch
from torch import Tensor

from distroml.runtime.script.inside.restore.rollback.staging.digests import Digests
from distroml.runtime.script.inside.restore.rollback.staging.streams import (
    Events,
    SideStreams,
    have_passed,
)
from distroml.runtime.script.inside.state.capture.digests import ROW_BYTES
from distroml.runtime.training.state.values.tensor_bytes import flat_bytes

PART_BYTES: Final = 2048 * ROW_BYTES
"""The size of the buffer on each device, about 16 MB."""
BATCH_BYTES, BATCH_PARTS = 2 * PART_BYTES, 32
"""A batch ends once it has so many bytes or parts. A part takes about six launches."""
BATCHES: Final = 2
"""The most batches that are under way, so that the engine has work while the host notices the end of one."""


class LateCopies:
    """The late copies of one snapshot, with the sums that show whether the script has changed a tensor before its copy.

    Create it on the side streams. Any thread may then use it, but only one at a time.

    Args:
        pairs: each slot's contiguous tensor and its pinned extent.
        parts: cuts an extent into the parts that can be copied.
    """

    def __init__(
        self,
        pairs: Mapping[int, tuple[Tensor, Tensor]],
        parts: Callable[[Tensor], list[slice]],
        streams: SideStreams,
        checks: Digests,
    ) -> None:
        self._streams, self._checks, self._parts = streams, checks, parts
        self._left = deque((tensor.detach(), extent) for tensor, extent in pairs.values())
        self._storages = {tensor.untyped_storage() for tensor, _ in self._left}
        size = min(PART_BYTES, max(tensor.nbytes for tensor, _ in self._left))
        self._buffers = {
            device: torch.empty(size, dtype=torch.uint8, device=device)
            for device in {tensor.device for tensor, _ in self._left}
        }
        self._is_inference = torch.is_inference_mode_enabled()  # it belongs to the thread
        self._batches: deque[Events] = deque()
        self._launches = self._launch()
        self.done: Events | None = None
        """The end of all copies and sums, once they are queued."""
        checks.lay_out([tensor for tensor, _ in self._left])

    def reads(self, storage: torch.UntypedStorage) -> bool:
        """Return whether a copy that is not queued yet may read ``storage``."""
        return storage in self._storages

    def advance(self) -> None:
        """Queue as many batches as have ended."""
        while self._batches and have_passed(self._batches[0]):
            self._batches.popleft()
        for _ in range(BATCHES - len(self._batches)):
            self._queue_batch()

    def flush(self) -> Events:
        """Queue all that is left, and return its end."""
        while self.done is None:
            self._queue_batch()
        return self.done

    def _queue_batch(self) -> None:
        if self.done is not None:
            return
        with torch.inference_mode(self._is_inference), self._streams.current(waits=False):
            size = 0
            for count, part_bytes in enumerate(self._launches, 1):
                size += part_bytes
                if size >= BATCH_BYTES or count >= BATCH_PARTS:
                    self._batches.append(self._streams.mark())
                    return
            self._checks.fetch()
            self.done, self._storages, self._buffers = self._streams.mark(), set(), {}

    def _launch(self) -> Iterator[int]:
        """Queue one part of a tensor for each item, which is its size."""
        for index in range(len(self._left)):
            tensor, extent = self._left.popleft()
            try:
                tensor.record_stream(self._streams.by_device[tensor.device])
                data, buffer = flat_bytes(tensor), self._buffers[tensor.device]
                for begin in range(0, tensor.nbytes, PART_BYTES):
                    size = min(PART_BYTES, tensor.nbytes - begin)
                    source = buffer[:size].copy_(data[begin : begin + size])
                    target = extent[begin : begin + size]
                    for part in self._parts(target):
                        target[part].copy_(source[part], non_blocking=True)
                    self._checks.add(index, source, begin)
                    yield size
            except RuntimeError:  # the device is full, or native code has freed the tensor
                self._checks.leave_out(index)
