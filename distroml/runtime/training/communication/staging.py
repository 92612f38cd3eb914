"""Copies small tensors between host and accelerator through pinned memory, without a host wait for each.

A host that waits lets the device's queue run empty. Torch's allocator of pinned memory reuses a block only once the copies that
were queued for it have ended, so nothing here has to be kept alive.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from distroml.runtime.training.communication.device import CPU


class Readback:
    """Batches device-to-host copies, and callbacks that use their results, behind a single wait.

    On the CPU there is nothing to wait for, so callbacks run immediately.

    Args:
        wait_for: a group's ``wait_for``, if exchanges may be queued before the copies. The default synchronizes the
            event.
    """

    def __init__(
        self, device: torch.device = CPU, wait_for: Callable[[torch.Event], None] | None = None
    ) -> None:
        self.defers = device != CPU
        self._wait_for = wait_for or torch.Event.synchronize
        self._actions: deque[Callable[[], object]] = deque()
        self._copied: torch.Event | None = None

    def request(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Start copying ``tensors`` to the host, and return copies that are valid after ``wait`` or in a ``then``
        callback.

        Only the newest request is waited for, so its stream must have waited for those of earlier ones.
        """
        if all(tensor.is_cpu for tensor in tensors):
            return [tensor.detach().clone() for tensor in tensors] if self.defers else list(tensors)
        copies = _copies(tensors, _to_host)
        if self.defers:
            self._copied = torch.accelerator.current_stream().record_event()
        else:
            torch.accelerator.current_stream().synchronize()
        return copies

    def request_numbers(self, values: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return ``values`` with each single-element tensor replaced by its host copy from ``request``."""
        tensors = {
            name: value
            for name, value in values.items()
            if isinstance(value, Tensor)
            and (self.defers or not value.is_cpu)
            and _is_one_number(value)
        }
        if not tensors:
            return values
        return {**values, **dict(zip(tensors, self.request([*tensors.values()]), strict=True))}

    def then(self, action: Callable[[], object]) -> None:
        """Defer ``action`` until ``wait`` has the requested copies, in call order. On the CPU, call it immediately."""
        if self.defers:
            self._actions.append(action)
        else:
            action()

    def wait(self, check: Callable[[], None] = lambda: None) -> None:
        """Wait for the requested copies, if any, and run the callbacks registered with ``then``.

        Args:
            check: a callback that raises if the values may come from an aborted collective.
        """
        copied, self._copied = self._copied, None
        if copied is not None:
            self._wait_for(copied)
        check()
        while self._actions:
            self._actions.popleft()()

    def discard(self) -> None:
        """Drop the pending callbacks of an interrupted step."""
        self._actions.clear()
        self._copied = None


def on_host(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return ``tensors`` in host memory, waiting for the device at most once."""
    return Readback().request(tensors)


def on_device(tensors: Sequence[Tensor], device: torch.device) -> list[Tensor]:
    """Copy host tensors to ``device`` on the current stream, without blocking the host."""
    return _copies(tensors, lambda packed: packed.pin_memory().to(device, non_blocking=True))


def clones(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Clone ``tensors`` on their own devices, with one kernel per dtype on an accelerator."""
    if all(tensor.is_cpu for tensor in tensors):
        return [tensor.clone() for tensor in tensors]
    return _copies(tensors, lambda packed: packed)


def _is_one_number(value: Tensor) -> bool:
    return value.numel() == 1 and value.layout == torch.strided and not value.is_meta


def _to_host(packed: Tensor) -> Tensor:
    if packed.is_cpu:
        return packed
    pinned = torch.empty_like(packed, device=CPU, pin_memory=True)
    return pinned.copy_(packed, non_blocking=True)


def _copies(tensors: Sequence[Tensor], move: Callable[[Tensor], Tensor]) -> list[Tensor]:
    """Concatenate ``tensors`` by device and dtype, apply ``move`` to each result, and return views in the original
    shapes.
    """
    kinds: dict[tuple[torch.device, torch.dtype], list[int]] = defaultdict(list)
    for index, tensor in enumerate(tensors):
        kinds[tensor.device, tensor.dtype].append(index)
    copies = list(tensors)
    for indices in kinds.values():
        flat = [tensors[index].detach().reshape(-1) for index in indices]
        # Under autocast, torch.cat refuses the other type of half precision.
        with torch.autocast(flat[0].device.type, enabled=False):
            parts = move(torch.cat(flat)).split([len(tensor) for tensor in flat])
        for index, part in zip(indices, parts, strict=True):
            copies[index] = part.view(tensors[index].shape)
    return copies
