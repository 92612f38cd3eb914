"""Small tensors between host and accelerator, through pinned memory, so that the host does not wait for each of them.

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
    """Values that the host needs of its device, and what it will do with them: all after one wait.

    On the CPU there is nothing to wait for, and everything is done at once.

    Args:
        wait_for: a group's, where exchanges may be queued before the copies. None: the event's own wait.
    """

    def __init__(
        self, device: torch.device = CPU, wait_for: Callable[[torch.Event], None] | None = None
    ) -> None:
        self.defers = device != CPU
        self._wait_for = wait_for or torch.Event.synchronize
        self._actions: deque[Callable[[], object]] = deque()
        self._copied: torch.Event | None = None

    def request(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """The present values of ``tensors`` in host memory, to be read after ``wait`` or in ``then``.

        Only the newest request is waited for, so its stream must have waited for those of earlier ones.
        """
        if all(one.is_cpu for one in tensors):
            return [one.detach().clone() for one in tensors] if self.defers else list(tensors)
        copies = _copies(tensors, _to_host)
        if self.defers:
            self._copied = torch.accelerator.current_stream().record_event()
        else:
            torch.accelerator.current_stream().synchronize()
        return copies

    def request_numbers(self, values: Mapping[str, Any]) -> Mapping[str, Any]:
        """``values``, with the tensors that are one number replaced as by ``request``."""
        tensors = {
            name: one
            for name, one in values.items()
            if isinstance(one, Tensor) and (self.defers or not one.is_cpu) and _is_one_number(one)
        }
        if not tensors:
            return values
        return {**values, **dict(zip(tensors, self.request([*tensors.values()]), strict=True))}

    def then(self, action: Callable[[], object]) -> None:
        """Call ``action`` once all that was requested has arrived, after the actions before it."""
        if self.defers:
            self._actions.append(action)
        else:
            action()

    def wait(self, check: Callable[[], None] = lambda: None) -> None:
        """Wait for the copies, if there are any, and call the actions.

        Args:
            check: raises if the values may come from an aborted collective.
        """
        copied, self._copied = self._copied, None
        if copied is not None:
            self._wait_for(copied)
        check()
        while self._actions:
            self._actions.popleft()()

    def discard(self) -> None:
        """Forget the actions: their step was cut short."""
        self._actions.clear()
        self._copied = None


def on_host(tensors: Sequence[Tensor]) -> list[Tensor]:
    """``tensors`` in host memory, after at most one wait."""
    return Readback().request(tensors)


def on_device(tensors: Sequence[Tensor], device: torch.device) -> list[Tensor]:
    """Copies of the host's ``tensors`` for work on the current stream; the host does not wait."""
    return _copies(tensors, lambda packed: packed.pin_memory().to(device, non_blocking=True))


def clones(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Copies where ``tensors`` are, with one kernel for all those of an accelerator."""
    if all(one.is_cpu for one in tensors):
        return [one.clone() for one in tensors]
    return _copies(tensors, lambda packed: packed)


def _is_one_number(value: Tensor) -> bool:
    return value.numel() == 1 and value.layout == torch.strided and not value.is_meta


def _to_host(packed: Tensor) -> Tensor:
    if packed.is_cpu:
        return packed
    pinned = torch.empty_like(packed, device=CPU, pin_memory=True)
    return pinned.copy_(packed, non_blocking=True)


def _copies(tensors: Sequence[Tensor], move: Callable[[Tensor], Tensor]) -> list[Tensor]:
    """Views of what ``move`` makes of one flat copy for each device and type."""
    kinds: dict[tuple[torch.device, torch.dtype], list[int]] = defaultdict(list)
    for index, one in enumerate(tensors):
        kinds[one.device, one.dtype].append(index)
    copies = list(tensors)
    for indices in kinds.values():
        flat = [tensors[index].detach().reshape(-1) for index in indices]
        # Under autocast, torch.cat refuses the other type of half precision.
        with torch.autocast(flat[0].device.type, enabled=False):
            parts = move(torch.cat(flat)).split([len(one) for one in flat])
        for index, part in zip(indices, parts, strict=True):
            copies[index] = part.view(tensors[index].shape)
    return copies
