"""The copy of the weights that a live snapshot needs in each step, taken before the update."""

from __future__ import annotations

import functools

import torch
from torch import Tensor

from distroml.runtime.script.inside.state.capture.memory import Memory


class OldWeights:
    """A host copy of one device's weights, taken between the start of a step and its update.

    On an accelerator the copy starts immediately on a separate stream, and overlaps with the forward and backward pass.
    The previous step's copy is still needed then, so two ``memories`` alternate. On the CPU the copy is deferred until
    the update, and one is enough.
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
