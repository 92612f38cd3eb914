"""Finds out which tensors a script leaves alone between the end of a step and its next update."""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from distroml.runtime.script.inside.restore.rollback.plans import Digest
from distroml.runtime.script.inside.restore.rollback.staging.digests import Digests


class Trial:
    """A comparison of the digests at one snapshot with those just before the next update.

    Digests also show writes through ``.data`` and by custom kernels, which no version counter does.

    Args:
        tensors: contiguous tensors by slot. The trial does not keep their memory from being freed.
        before: the digest of each slot at the snapshot.
        after: where to compute the digests at the update.
    """

    def __init__(
        self, tensors: Mapping[int, Tensor], before: Sequence[Digest], after: Digests
    ) -> None:
        self._places = {
            slot: (
                weakref.ref(tensor.untyped_storage()),
                tensor.storage_offset() * tensor.element_size(),
                tensor.nbytes,
            )
            for slot, tensor in tensors.items()
        }
        self._before, self._after = before, after
        self._compared: list[int] | None = None

    def compare(self) -> None:
        """Queue the second digests, unless an earlier update has done so."""
        if self._compared is not None:
            return
        left = {}
        for slot, (reference, offset, size) in self._places.items():
            if (storage := reference()) is not None and storage.nbytes() >= offset + size:
                empty = torch.empty(0, dtype=torch.uint8, device=storage.device)
                left[slot] = empty.set_(storage, int(offset), (size,), (1,))
        self._after.start([*left.values()])
        self._compared = [*left]

    def unchanged(self) -> set[int] | None:
        """Return the slots that had not changed, or None if that is not known yet."""
        if self._compared is None or not self._after.are_ready:
            return None
        found = zip(self._compared, self._after.result(), strict=True)
        return {slot for slot, digest in found if digest == self._before[slot]}
