"""The side streams on which snapshots leave the devices, and the events that order them.

They are those of the device's own module, such as ``torch.cuda.Event``. Torch's generic ones set the thread's former
device after each call, which opens a context on GPU 0 in a script that has never chosen a device.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor

from distroml.runtime.script.inside.injected.hooks.table import MEMORY

Events = dict[torch.device, torch.Event]


def has_streams(tensor: Tensor) -> bool:
    """Return whether a tensor is on torch's accelerator."""
    if tensor.is_cpu:
        return False
    accelerator = torch.accelerator.current_accelerator()
    return accelerator is not None and accelerator.type == tensor.device.type


class SideStreams:
    """One side stream for each device that a snapshot has used."""

    def __init__(self) -> None:
        self.by_device: dict[torch.device, torch.Stream] = {}

    def add(self, tensors: Iterable[Tensor]) -> None:
        for device in {tensor.device for tensor in tensors if has_streams(tensor)}:
            if device not in self.by_device:
                self.by_device[device] = torch.get_device_module(device).Stream(device)

    def before_reading(self, tensors: Iterable[Tensor]) -> None:
        """Make it safe to read the script's tensors: those on a device in its current stream, and the others now."""
        streams = {device: _current_stream(device) for device in self.by_device}
        is_written = False
        for tensor in tensors if streams else ():
            if tensor.device in streams:
                # The allocator would otherwise give memory of another stream away as soon as the script frees it.
                tensor.record_stream(streams[tensor.device])
            else:  # a device may still be copying into it
                is_written |= tensor.is_pinned()
        for stream in streams.values() if is_written else ():
            stream.synchronize()

    @contextmanager
    def current(self, *, waits: bool = True) -> Iterator[None]:
        """Queue the block's work on the side streams. If it ``waits``, that follows all that the script has queued."""
        with ExitStack() as stack:
            for device, stream in self.by_device.items():
                stack.enter_context(torch.accelerator.device_index(device.index))
                if waits:
                    stream.wait_stream(_current_stream(device))
                stack.enter_context(torch.get_device_module(device).stream(stream))
            yield

    def mark(self) -> Events:
        """Record an event on each device's current stream."""
        return {device: event_now(device) for device in self.by_device}


def event_now(device: torch.device) -> torch.Event:
    """Record an event on a device's current stream."""
    event = torch.get_device_module(device).Event(enable_timing=True)
    return _current_stream(device).record_event(event)


def queue_behind(events: Events) -> None:
    """Make the devices' current streams wait for ``events``. The host does not wait."""
    for device, event in events.items():
        _current_stream(device).wait_event(event)


def have_passed(events: Events) -> bool:
    return all(event.query() for event in events.values())


def is_capturing(device: torch.device) -> bool:
    """Return whether the device's current stream is being captured into a graph."""
    return getattr(torch.get_device_module(device), "is_current_stream_capturing", bool)()


def before_captures(finish: Callable[[], None]) -> None:
    """Call ``finish`` before each capture of a graph, which a query of an event by any thread would invalidate."""

    def begin(capture: Callable[..., None], /, *arguments: Any, **named: Any) -> None:
        finish()
        capture(*arguments, **named)

    for graph in _graph_classes():
        MEMORY.steer(graph, "capture_begin", begin)


def _graph_classes() -> list[type]:
    """Return ``CUDAGraph`` or its counterpart for another accelerator, and the one for all that newer releases have."""
    if (device := torch.accelerator.current_accelerator()) is None:
        return []
    names = (
        (torch.get_device_module(device), f"{device.type.upper()}Graph"),
        (torch.accelerator, "Graph"),
    )
    return [getattr(module, name) for module, name in names if hasattr(module, name)]


def _current_stream(device: torch.device) -> torch.Stream:
    stream: torch.Stream = torch.get_device_module(device).current_stream(device)
    return stream
