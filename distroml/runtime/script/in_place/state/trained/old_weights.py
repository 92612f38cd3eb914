"""The one copy that a live snapshot needs in each step: that of the weights, before the update overwrites them."""

from __future__ import annotations

import functools

import torch
from torch import Tensor

from distroml.runtime.script.snapshots.memory import Memory


class OldWeights:
    """Copies the weights of one device into host memory, between the top of a step and its update.

    An accelerator begins at once, on a stream of its own, so that the copy overlaps with the forward and backward pass. The last
    step's copy is still needed then, so two ``memories`` take turns. The host waits until the update, and needs only one.
    """

    def __init__(self, weights: dict[str, Tensor], memories: list[Memory]) -> None:
        self._weights, self._copies = weights, dict[str, Tensor]()
        self._device = next(iter(weights.values())).device
        self._copied: torch.Event | None = None
        if self._device.type == "cpu":
            self._memory, memories[1] = memories[0], Memory()
            return
        memories.reverse()
        self._memory, stream = memories[0], _copy_stream(self._device)
        stream.wait_stream(torch.accelerator.current_stream(self._device))
        with stream:
            self._copy()
        self._copied = stream.record_event()

    def wait(self) -> None:
        """Make the current stream wait for a copy that is under way. The host does not wait."""
        if self._copied is not None:
            torch.accelerator.current_stream(self._device).wait_event(self._copied)
            self._copied = None

    def finish(self) -> dict[str, Tensor]:
        """Return the copies, which are complete before the current stream's next operation."""
        self.wait()
        if not self._copies:
            self._copy()
        return self._copies

    def _copy(self) -> None:
        copies = self._memory.copy([*self._weights.values()], waits=False)
        self._copies = dict(zip(self._weights, copies, strict=True))


@functools.cache
def _copy_stream(device: torch.device) -> torch.Stream:
    return torch.Stream(device)
