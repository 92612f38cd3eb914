"""Selects a worker's device, the CPU or an exclusive GPU under ``backend: nccl``, and moves batches to it.

The agent names that GPU. Where the cluster does not know a node's GPUs, a worker claims the first that is unlocked. Nothing here
runs before the worker was forked: CUDA does not survive a fork.
"""

from __future__ import annotations

import copy
import os
import time
from collections.abc import Iterator, Mapping, MutableMapping
from contextlib import contextmanager, nullcontext
from functools import cache
from typing import Any

import torch
import torch.distributed as c10d
from torch.overrides import TorchFunctionMode

from distroml.errors import DistroMLError, InvalidSpec
from distroml.runtime.accelerators.locks import claim, lock_directory
from distroml.runtime.accelerators.vendors import Vendor, vendor_of
from distroml.runtime.training import torch_compat

CPU = torch.device("cpu")
NCCL = "nccl"
FINISH_POLL_S = 0.0001


@cache  # a worker that prepares again would find its own lock taken
def prepare_device(backend: str, gpu: str = "", visible: tuple[str, ...] = ()) -> torch.device:
    """Claim, configure and return this process's device: the CPU, ``gpu`` among ``visible``, or the first free GPU.

    Raises:
        InvalidSpec: the node has no GPU support, so a retry cannot help.
        DistroMLError: the node's GPUs do not respond, or none is free.
    """
    if backend != NCCL:
        return CPU
    kind, gpus = torch.accelerator.current_accelerator(), usable_gpus()
    if gpu and kind is not None and gpus < len(visible):
        raise DistroMLError(
            f"This worker was given GPU {gpu}, but torch {torch.__version__} finds only {gpus} of {', '.join(visible)}; "
            "'distroml gpus' and nvidia-smi on this node may show why."
        )
    if not gpus:
        has_driver = kind is not None and any(map(os.path.exists, vendor(kind).drivers))
        build = "has no support for GPUs" if kind is None else f"finds no usable {kind.type} device"
        raise (DistroMLError if has_driver else InvalidSpec)(
            "resources.gpus_per_worker is 1 or distributed.backend is nccl, and on this node torch "
            f"{torch.__version__} {build}; start the node without slots, install a build of torch for its "
            "GPUs there, or leave out both fields."
        )
    vendor(kind).configure(os.environ)
    if gpu:
        claim(lock_directory(), [gpu])
        device = torch.device(kind.type, visible.index(gpu))
    else:
        uuids = [_uuid(torch.device(kind.type, index)) for index in range(gpus)]
        device = torch.device(kind.type, claim(lock_directory(), uuids).place)
    torch.accelerator.set_device_index(device)
    torch.backends.cudnn.benchmark = False  # or it chooses algorithms by how long they take
    return device


def usable_gpus() -> int:
    """Return the number of visible GPUs, or 0 if torch has no collective backend for them."""
    kind = torch.accelerator.current_accelerator(check_available=True)
    backend = None if kind is None else c10d.Backend.default_device_backend_map.get(kind.type)
    if backend in (None, "gloo") or not c10d.is_backend_available(backend):
        return 0
    return torch.accelerator.device_count()


def vendor(device: torch.device) -> Vendor:
    """Return the vendor of a GPU device."""
    return vendor_of(device.type, is_rocm=torch.version.hip is not None)


@cache
def gpu_uuid(device: torch.device) -> str:
    """Return a GPU's UUID as ``nvidia-smi -L`` prints it, or an empty string for the CPU."""
    return "" if device == CPU else f"GPU-{_uuid(device)}"


def gpu_model(device: torch.device) -> str:
    """Return a GPU's model name, or an empty string for the CPU."""
    return "" if device == CPU else torch.get_device_module(device).get_device_name(device)


def _uuid(device: torch.device) -> str:
    return str(torch.get_device_module(device).get_device_properties(device).uuid)


def has_room(device: torch.device, size_bytes: int) -> bool:
    """Return whether ``size_bytes`` fit on a device on top of this process's peak usage; True if that is unknown."""
    if device == CPU:
        return True
    is_generic = hasattr(torch.accelerator, "get_memory_info")  # not in torch 2.8
    module: Any = torch.accelerator if is_generic else torch.get_device_module(device)
    try:
        free_bytes, _ = (module.get_memory_info if is_generic else module.mem_get_info)(device)
        usable_bytes = free_bytes + module.memory_reserved(device)
        return bool(module.max_memory_allocated(device) + size_bytes <= usable_bytes)
    except (AttributeError, RuntimeError):
        return True


def allocate(empty: torch.UntypedStorage, size_bytes: int) -> None:
    """Allocate memory for an empty storage, without holding the GIL while the allocator waits.

    ``resize_`` holds the GIL, and a GPU allocator that is short of memory waits for the device. If the device were
    blocked in an exchange with a lost rank, the aborting thread could then never run.
    """
    if empty.device.type == "cpu":
        empty.resize_(size_bytes)
    elif torch_compat.swap_memory is None:
        # Any waiting is done here, without the GIL. The block is freed at once, and ``resize_`` finds it in the allocator's cache.
        torch.empty(size_bytes, dtype=torch.uint8, device=empty.device)
        empty.resize_(size_bytes)
    else:
        memory = torch.empty(size_bytes, dtype=torch.uint8, device=empty.device)
        torch_compat.swap_memory(empty, memory.untyped_storage())


def moved(batch: Any, device: torch.device) -> Any:
    """Return ``batch`` with its tensors moved to ``device``, recursing into tuples, lists and mappings.

    The host does not block: tensors are pinned and copied on a separate stream, overlapping the device's computation.
    If ``device`` is the CPU, the batch is returned unchanged.
    """
    if device == CPU:
        return batch
    with nullcontext() if device.type == "meta" else _Uploads(device):
        return _moved(batch, device)


class _Uploads(TorchFunctionMode):
    """A torch function mode that makes ``tensor.to(device)`` asynchronous, even inside a batch's own ``to`` method."""

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        self._device = device

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is torch.Tensor.to and _can_be_pinned(args[0]):
            options = {name: value for name, value in kwargs.items() if name != "non_blocking"}
            arguments = [*args[1:], *options.values()]
            if len(arguments) == 1 and arguments[0] is self._device:
                return self._upload(args[0])
        return func(*args, **kwargs)

    def _upload(self, values: torch.Tensor) -> torch.Tensor:
        # A copy even of pinned memory: a loader may fill that again while the device reads it.
        pinned = torch.empty_like(values, pin_memory=True).copy_(values)
        computing, side = torch.accelerator.current_stream(), _stream_of(self._device, "batches")
        with _current(side):
            on_device = pinned.to(self._device, non_blocking=True)
        computing.wait_stream(side)
        on_device.record_stream(computing)  # or the next upload could get its memory too early
        return on_device


def _can_be_pinned(values: torch.Tensor) -> bool:
    is_dense = values.layout == torch.strided and not (values.is_nested or values.is_quantized)
    return type(values) is torch.Tensor and values.is_cpu and is_dense and not values.requires_grad


def _moved(batch: Any, device: torch.device) -> Any:
    if callable(getattr(batch, "to", None)):  # tensors, packed sequences, graphs, encodings
        return batch.to(device)
    if isinstance(batch, Mapping):
        on_device = {key: _moved(value, device) for key, value in batch.items()}
        if not isinstance(batch, MutableMapping):
            return on_device
        like = copy.copy(batch)
        for key, value in on_device.items():  # ``update`` may mean something else
            like[key] = value
        return like
    if isinstance(batch, tuple) and hasattr(batch, "_fields"):
        return type(batch)(*(_moved(value, device) for value in batch))
    if isinstance(batch, (tuple, list)):
        return type(batch)(_moved(value, device) for value in batch)
    return batch


class Stream:
    """The GPU stream on which exchanges overlap with the backward pass. On the CPU, work runs inline.

    A process always reuses the same stream, because torch caches freed memory per stream.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._stream = None if device == CPU else _stream_of(device, "exchanges")

    def enter_thread(self) -> None:
        """Set the calling thread's current device. Every thread must call this before it uses the stream."""
        if self._stream is not None:
            torch.accelerator.set_device_index(self._device)

    @property
    def is_beside(self) -> bool:
        """Whether work is queued on a separate stream rather than done inline."""
        return self._stream is not None

    def mark(self) -> torch.Event | None:
        """Record an event after the work queued on the current stream so far."""
        return None if self._stream is None else torch.accelerator.current_stream().record_event()

    @contextmanager
    def after(self, mark: torch.Event | None) -> Iterator[None]:
        """Run the block's work on this stream, once everything up to ``mark`` is done."""
        if self._stream is None or mark is None:
            yield
            return
        with _current(self._stream):
            self._stream.wait_event(mark)
            yield

    def finish(self, timeout_s: float) -> bool:
        """Wait for all queued work; False on timeout."""
        return self._stream is None or has_finished(self._stream, timeout_s)


def has_finished(stream: torch.Stream, timeout_s: float) -> bool:
    """Wait for all work that is queued on ``stream``; False on timeout."""
    end, ends_s = stream.record_event(), time.monotonic() + timeout_s
    while not end.query():
        if time.monotonic() >= ends_s:
            return False
        time.sleep(FINISH_POLL_S)
    return True


@contextmanager
def _current(stream: torch.Stream) -> Iterator[None]:
    """Make ``stream`` current for the block.

    ``with stream`` is not thread-safe, since it stores the previous stream in the shared object.
    """
    former = torch.accelerator.current_stream()
    torch.accelerator.set_stream(stream)
    try:
        yield
    finally:
        torch.accelerator.set_stream(former)


@cache
def _stream_of(device: torch.device, purpose: str) -> torch.Stream:
    return torch.Stream(device)
