"""Lets a warm process wait without the memory of its training state, so that a spare has room for several.

Tensors and storages stay the same objects, so views, DDP's buckets and FSDP2's shards remain tied to each other. A device's
storage is shrunk to nothing, and gets another address when the process wakes. On a CPU, only the pages are dropped. What a
restoration will overwrite wakes as zeros, and all other bytes of a storage wake as they were.

A process with a captured graph keeps its storages on the device, and gives back only its allocator's cache.
"""

from __future__ import annotations

import gc
import mmap
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final

import torch
from torch import Tensor, UntypedStorage, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from distroml.common.host.memory.advice import advise
from distroml.common.host.memory.own_memory import trim_heap
from distroml.model.layout.obstacles import NotWarm, Obstacle
from distroml.runtime.script.inside import rehearsal
from distroml.runtime.script.inside.state.capture import shards
from distroml.runtime.script.inside.state.capture.bucket_views import buckets_of
from distroml.runtime.script.inside.state.capture.models import ModelState
from distroml.runtime.script.inside.state.capture.optimizers import loads_as_usual
from distroml.runtime.script.inside.state.inventory.objects import has_captured_graph
from distroml.runtime.training.communication.backends.renamed import empty_cache
from distroml.runtime.training.state.values.seeding import accelerator_in_use
from distroml.runtime.training.state.values.torch_calls import tensors_among
from distroml.runtime.training.state.values.variables.native import is_dense, is_sharded, local_of

Span = tuple[int, int]
"""The first byte of a tensor in its storage, and the one after its last."""

MIN_SLOT_BYTES: Final = 64
"""The size up to which an optimizer's tensors stay. Its counters are read before they are restored."""
_slots: list[weakref.ref[UntypedStorage]] = []
"""The storages of optimizers that have woken as zeros."""


def until_restored(modules: Mapping[str, nn.Module], optimizers: Sequence[Optimizer]) -> None:
    """Wait for the release of a rehearsal that will load a snapshot of these objects."""
    if not rehearsal.sleeps():
        _await_release(None)
        return
    for module in modules.values():
        shards.state_dict_of(module)  # FSDP2 drops the whole weights that a forward pass has left
    weights = [*shards.own_parameters(ModelState(modules, ())).values()]
    slots = _unshared_slots(optimizers)
    _slots[:] = [weakref.ref(slot.untyped_storage()) for slot in slots]
    sleep = Sleep([*weights, *slots, *_scratch_of(modules.values())])
    del weights, slots
    _await_release(sleep)


def until_replayed(wrappers: Sequence[DistributedDataParallel]) -> None:
    """Wait for the release of a rehearsal that will get its state from survivors.

    Its script goes on for a while before that, and may copy its initial weights, so those wait in the host's memory.
    """
    weights = [weight for wrapper in wrappers for weight in wrapper.parameters()]
    _await_release(Sleep(_scratch_of(wrappers), kept=weights) if rehearsal.sleeps() else None)


def why_not_restored(optimizers: Sequence[Optimizer]) -> Obstacle | None:
    """Return an obstacle if the snapshot that has just been loaded has left zeros of the sleep in a tensor that is in use."""
    slots, _slots[:] = [*_slots], []
    held = {slot.untyped_storage() for slot in _slots_of(optimizers)} if slots else set()
    left = [slot for slot in slots if slot() is not None and slot() not in held]
    if left:
        gc.collect()
    return NotWarm.KEPT_SLOT() if any(slot() is not None for slot in left) else None


class Sleep:
    """The memory that a process has given back. Nothing may use the tensors until ``wake``.

    Args:
        replaced: tensors whose values are not needed any more.
        kept: tensors that leave their device, but keep their values.
    """

    def __init__(self, replaced: Iterable[Tensor], kept: Iterable[Tensor] = ()) -> None:
        self._shrunk: list[tuple[UntypedStorage, int, list[tuple[int, Tensor]]]] = []
        spans: dict[UntypedStorage, list[Span]] = {
            tensor.untyped_storage(): [] for tensor in _locals(kept)
        }
        for tensor in _locals(replaced):
            if span := _span_of(tensor):
                spans.setdefault(tensor.untyped_storage(), []).append(span)
        devices = {storage.device for storage in spans if storage.device.type != "cpu"}
        for device in devices:
            torch.accelerator.synchronize(device)
        gc.unfreeze()  # what the script has frozen would escape both the search and the collection
        may_move = bool(devices) and not has_captured_graph()  # its kernels know the addresses
        for storage, some in spans.items():
            if storage.device.type == "cpu":
                _drop_pages(storage, some)
            elif may_move and storage.resizable():
                self._shrink(storage, some)
        gc.collect()
        for device in devices:
            with torch.accelerator.device_index(device.index):
                empty_cache(device)
        trim_heap()

    def wake(self) -> None:
        """Give the tensors their memory again."""
        devices = {storage.device for storage, _, _ in self._shrunk}
        while self._shrunk:
            storage, size_bytes, rest = self._shrunk.pop()
            storage.resize_(size_bytes)
            memory = _bytes_of(storage).zero_()
            for start, values in rest:
                memory[start : start + len(values)].copy_(values)
        for device in devices:  # the script may use them on other streams
            torch.accelerator.synchronize(device)

    def _shrink(self, storage: UntypedStorage, spans: Sequence[Span]) -> None:
        memory, size_bytes = _bytes_of(storage), storage.nbytes()
        rest = [(start, memory[start:end].cpu()) for start, end in gaps_between(spans, size_bytes)]
        self._shrunk.append((storage, size_bytes, rest))
        storage.resize_(0)


def gaps_between(spans: Iterable[Span], size_bytes: int) -> list[Span]:
    """Return the parts of a storage that none of ``spans`` covers."""
    gaps, reached = [], 0
    for start, end in [*sorted(spans), (size_bytes, size_bytes)]:
        if start > reached:
            gaps.append((reached, start))
        reached = max(reached, end)
    return gaps


def _await_release(sleep: Sleep | None) -> None:
    # cuDNN, and scripts that search for a batch size, catch the error and go on with something smaller.
    stats: Callable[[], dict[str, int]] = getattr(accelerator_in_use(), "memory_stats", dict)
    if rehearsal.is_beside_sleepers() and stats().get("num_ooms"):
        rehearsal.refuse(NotWarm.GPU_SHORT())
    rehearsal.await_release(sleep.wake if sleep else bool)


def _scratch_of(models: Iterable[nn.Module]) -> list[Tensor]:
    """Return the gradients of some models, and the buckets in which DDP sums them."""
    found: list[Tensor] = []
    for model in models:
        found += (weight.grad for weight in model.parameters() if weight.grad is not None)
        wrappers = [part for part in model.modules() if isinstance(part, DistributedDataParallel)]
        found += (bucket.buffer() for wrapper in wrappers for bucket in buckets_of(wrapper))
    return found


def _slots_of(optimizers: Sequence[Optimizer]) -> list[Tensor]:
    states = [
        slots
        for optimizer in filter(loads_as_usual, optimizers)
        for slots in optimizer.state.values()
    ]
    return [*_locals(tensors_among(states))]


def _unshared_slots(optimizers: Sequence[Optimizer]) -> list[Tensor]:
    """Return the optimizers' tensors that have a storage of their own. A restoration writes only into those."""
    slots = _slots_of(optimizers)
    users = Counter(slot.untyped_storage() for slot in slots)
    return [
        slot
        for slot in slots
        if users[slot.untyped_storage()] == 1 and slot.nbytes > MIN_SLOT_BYTES
    ]


def _locals(tensors: Iterable[Tensor]) -> Iterator[Tensor]:
    """Yield this rank's part of each tensor that has its elements in a storage of its own."""
    for tensor in tensors:
        local = local_of(tensor) if is_sharded(tensor) else tensor
        if is_dense(local) and local.numel() and local.untyped_storage().nbytes():
            yield local


def _span_of(tensor: Tensor) -> Span | None:
    """Return the bytes of a tensor, or None if those of others may lie between its elements."""
    order = sorted(range(tensor.dim()), key=tensor.stride, reverse=True)
    if not tensor.detach().permute(order).is_contiguous():
        return None
    start = int(tensor.storage_offset()) * tensor.element_size()
    return start, start + tensor.nbytes


def _bytes_of(storage: UntypedStorage) -> Tensor:
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)


def _drop_pages(storage: UntypedStorage, spans: Iterable[Span]) -> None:
    """Give the system the pages that lie within ``spans``. A device would go on using pinned ones."""
    if accelerator_in_use() is not None and _bytes_of(storage).is_pinned():
        return
    for start, end in spans:
        first = -(-(storage.data_ptr() + start) // mmap.PAGESIZE) * mmap.PAGESIZE
        size_bytes = (storage.data_ptr() + end - first) // mmap.PAGESIZE * mmap.PAGESIZE
        if size_bytes > 0:
            advise(first, size_bytes, mmap.MADV_DONTNEED)
