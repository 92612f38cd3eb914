"""The storage of one FSDP unit, which is freed and reallocated while its tensors stay the same objects.

Autograd keeps views of the weights from the forward pass. They are valid again once their storage has been refilled.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from itertools import accumulate

import torch
from torch import Tensor, UntypedStorage

from distroml.runtime.training import torch_compat
from distroml.runtime.training.communication.device import allocate

ALIGNMENT_BYTES = 512
"""The alignment of tensors, as in torch's allocators, since kernels may sum in another order at other addresses."""
MAX_SPARES = 2
"""The number of pooled buffers, which suffices for one unit nested in another."""


class Pool:
    """A small pool of host memory that FSDP units reuse, one after the other.

    Freeing host memory would cost either time or space. If it returns to the system, each page must be faulted in
    again. If it stays on the heap, activations fragment it, the next unit no longer fits, and the process grows by the
    size of the whole model. Older releases of torch cannot move memory between storages, so there it is freed anyway.
    """

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._spares: deque[UntypedStorage] = deque(maxlen=MAX_SPARES)

    def lend(self, empty: UntypedStorage, size_bytes: int) -> None:
        """Back an empty storage with at least ``size_bytes``, from the pool if possible."""
        if self._spares and torch_compat.swap_memory is not None:
            torch_compat.swap_memory(empty, self._spares.pop())
        if empty.nbytes() < size_bytes:
            empty.resize_(0)  # so that nothing is copied
            allocate(empty, size_bytes)

    def take_back(self, storage: UntypedStorage) -> None:
        """Release a storage's memory, into the pool if possible."""
        # Torch has a pool of its own for GPUs.
        if self.device.type == "cpu" and torch_compat.swap_memory is not None:
            self._spares.append(UntypedStorage(0))
            torch_compat.swap_memory(storage, self._spares[-1])
        storage.resize_(0)


class FlatMemory:
    """One buffer for tensors shaped like ``forms``, which can be freed and reallocated under the same views."""

    def __init__(self, forms: Mapping[str, Tensor], pool: Pool) -> None:
        sizes_bytes = (
            -(-form.nbytes // ALIGNMENT_BYTES) * ALIGNMENT_BYTES for form in forms.values()
        )
        *offsets_bytes, self._size_bytes = accumulate(sizes_bytes, initial=0)
        row = torch.empty(self._size_bytes, dtype=torch.uint8, device=pool.device)
        self.views = {
            name: row[at : at + form.nbytes].view(form.dtype).as_strided(form.shape, form.stride())
            for at, (name, form) in zip(offsets_bytes, forms.items(), strict=True)
        }
        """The tensors by name, valid only between ``allocate`` and ``free``."""
        self._pool, self._storage = pool, row.untyped_storage()
        self._storage.resize_(0)
        self.is_allocated = False

    def allocate(self) -> None:
        self._pool.lend(self._storage, self._size_bytes)
        self.is_allocated = True

    def free(self) -> None:
        if self.is_allocated:
            self._pool.take_back(self._storage)
            self.is_allocated = False

    def contains(self, value: object) -> bool:
        """Return whether ``value`` is a tensor whose memory ``free`` would release."""
        if not isinstance(value, Tensor) or not torch_compat.has_storage(value):
            return False
        return value.untyped_storage() is self._storage
