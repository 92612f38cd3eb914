"""Merges and restores a large tensor at a cost that grows with what a step changes, not with its size."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from distroml.runtime.training.state.changes.merging import notices
from distroml.runtime.training.state.changes.merging.writes import Unwatched, stamp_of
from distroml.runtime.training.state.changes.place import MAX_CACHE_BYTES
from distroml.runtime.training.state.changes.rules import Rule, shares_of
from distroml.runtime.training.state.changes.shared import Shared
from distroml.runtime.training.torch_compat import version_of

MAX_PACKED_BYTES = 256 * 1024
"""The size up to which a changing tensor is cheaper to exchange whole than as a patch in a second collective."""
MAX_BLOCK_BYTES = 256
FIRST_COMPARED_STEPS, COMPARE_EVERY_N_STEPS = 3, 64
"""The schedule for fully comparing an apparently constant table whose writes cannot be detected."""
_WORDS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class Patch(NamedTuple):
    """The blocks in which a table may differ from its last merged value, in host memory."""

    positions: Tensor
    blocks: Tensor


def is_table(shared: Shared) -> bool:
    """Return whether a tensor should be exchanged as patches: it is large, and steps may change only part of it."""
    if shared.rule in (Rule.MEAN, Rule.TOTAL) or type(shared.first) is not Tensor:
        return False
    return shared.nbytes > (MAX_PACKED_BYTES if shared.place.changes_early else MAX_CACHE_BYTES)


class Table:
    """Keeps one copy of a tensor as it was last merged, and describes all later values as patches to that copy.

    The changed blocks are known without a comparison if nothing has written to the tensor, or only within ``writing``.
    """

    def __init__(self, shared: Shared, *, is_alone: bool) -> None:
        self.shared, self._is_alone = shared, is_alone
        row_bytes = shared.nbytes // shared.form.shape[0]
        block_bytes = math.gcd(row_bytes, MAX_BLOCK_BYTES)
        self._blocks_per_row = row_bytes // block_bytes
        self._word = _WORDS[math.gcd(block_bytes, 8)]
        self._width = block_bytes // self._word.itemsize
        self._steps = 0
        self._seems_constant = not (shared.place.changes_early or shared.place.changes_late)
        self._base = self._blocks().clone()
        self.empty = Patch(
            torch.empty(0, dtype=torch.int64), torch.empty((0, self._width), dtype=self._word)
        )
        self._written = self.empty.positions
        self._stamp = self._new_stamp()
        self._start = self.empty
        self._merged: Patch | None = None
        """The result of the present step. It enters the copy only when the step can no longer be undone."""
        self._earlier: tuple[Patch, int] | None = None
        """The merged patch and sample count of the current shard's earlier micro-batches."""
        self.of_shard = self.empty
        """The current shard's changes to the table."""

    def begin_step(self) -> None:
        """Record the current value as the rollback point for ``restore``."""
        self._steps += 1
        start = self._patch()
        if self._is_alone and len(start.positions):
            self._write(self._base, start)
            start, self._written = self.empty, self.empty.positions
        elif self._merged is not None and len(self._merged.positions):
            self._write(self._base, self._merged)
            differs = (start.blocks != self._read(self._base, start.positions)).any(1)
            start = Patch(start.positions[differs], start.blocks[differs])
            self._written = start.positions
        self._start, self._merged = start, None

    def restore(self) -> None:
        """Roll the tensor back to its value at the start of the step."""
        self._merged = None
        self._set(self._start)

    def begin_part(self, samples_before: int) -> None:
        """Prepare for a micro-batch, given the number of samples that its shard has already processed."""
        self._earlier = None
        if samples_before and not self.shared.rule.goes_on:
            self._earlier = self.of_shard, samples_before
            self._set(self._start)

    def end_part(self, samples: int) -> None:
        """Update ``of_shard`` after a part's forward pass."""
        self.of_shard = self._patch()
        if self._earlier is not None:
            patch, before = self._earlier
            merge = partial(self.shared.merge_micro_batches, shares=shares_of([before, samples]))
            self.of_shard = self._joined([patch, self.of_shard], merge)

    def end_alone(self) -> None:
        """Apply the merged changes of all micro-batches, in a job with a single shard."""
        if self._earlier is not None:
            self._set(self.of_shard)
        elif self.shared.rule.is_missing and len(self.of_shard.positions):
            notices.warn_of_updates_in_turn(self.shared.place)

    def merge(self, patches: Sequence[Patch], shares: Tensor, *, has_exchanged: bool) -> None:
        """Merge all shards' patches into the tensor. ``patches`` is empty if no shard changed it."""
        merge = partial(self.shared.merge_shards, shares=shares, has_exchanged=has_exchanged)
        self._merged = self._joined(patches, merge)
        self._set(self._merged)

    def checksum(self) -> Tensor:
        """Return a checksum of the last merged value, for comparison between ranks."""
        sums = self._base.sum(1)
        return (sums * torch.arange(1, 2 * len(sums), 2, device=sums.device)).sum().cpu()

    def whole(self, patch: Patch) -> Patch:
        """Return the same value as a patch of all blocks, for ranks whose copies differ."""
        positions = torch.arange(len(self._base))
        return Patch(positions, self._applied(patch, positions))

    @contextmanager
    def writing(self, rows: Tensor) -> Iterator[None]:
        """Wrap an operation that writes only to these indices of the first dimension."""
        was_known = self._new_stamp() == self._stamp
        yield
        if was_known:
            first = rows.reshape(-1, 1).long() % self.shared.form.shape[0] * self._blocks_per_row
            positions = (first + torch.arange(self._blocks_per_row)).flatten()
            self._written = torch.cat([self._written, positions])
            self._stamp = self._new_stamp()

    def _joined(self, patches: Sequence[Patch], merge: Callable[[Tensor, Tensor], Tensor]) -> Patch:
        if not any(len(patch.positions) for patch in patches):
            return self.empty
        start = self._start if self._merged is None else self._merged
        positions = torch.cat([patch.positions for patch in (start, *patches)]).unique()
        rows = torch.stack([self._applied(patch, positions) for patch in (start, *patches)])
        rows = rows.flatten(1).view(self.shared.form.dtype)
        return Patch(positions, merge(rows[0], rows[1:]).view(self._word).view(-1, self._width))

    def _applied(self, patch: Patch, positions: Tensor) -> Tensor:
        """Return the blocks at the sorted ``positions``, which include those of ``patch``."""
        within = torch.searchsorted(positions, patch.positions)
        return self._read(self._base, positions).index_copy_(0, within, patch.blocks)

    def _patch(self) -> Patch:
        positions = self._changed()
        if not len(positions):
            return self.empty
        patch = Patch(positions, self._read(self._blocks(), positions))
        self._stamp = self._new_stamp()
        return patch

    def _set(self, patch: Patch) -> None:
        positions = self._changed()
        if self.shared.is_excluded or not len(positions) + len(patch.positions):
            return
        self._write_through(Patch(positions, self._read(self._base, positions)), patch)
        self._written, self._stamp = patch.positions, self._new_stamp()

    def _write_through(self, *patches: Patch) -> None:
        blocks, first = self._blocks(), self.shared.first
        is_in_place = self.shared.present() is first and blocks.data_ptr() == first.data_ptr()
        blocks = blocks if is_in_place else blocks.clone()
        for patch in patches:
            self._write(blocks, patch)
        if not is_in_place:
            self.shared.put(blocks.view(-1).view(self.shared.form.dtype))

    def _changed(self) -> Tensor:
        """Return the sorted positions of the blocks that may differ from the copy."""
        if self.shared.is_excluded:
            self._stamp = None
            return self.empty.positions
        if self._new_stamp() != self._stamp:
            self._written = _differing(self._blocks(), self._base)
            self._seems_constant &= not len(self._written)
            self._stamp = self._new_stamp()
        return self._written.unique() if len(self._written) else self._written

    def _new_stamp(self) -> object:
        """Return a token that changes when the tensor is written to.

        For an apparently constant tensor in NumPy or file-mapped memory, the version counter is trusted between
        periodic full comparisons.
        """
        tensor = self.shared.present()
        stamp = stamp_of(tensor)
        is_trusted = self._seems_constant and self._steps > FIRST_COMPARED_STEPS
        is_trusted &= tensor is self.shared.first and not tensor.is_inference()
        if is_trusted and isinstance(stamp, Unwatched):
            return tensor.data_ptr(), version_of(tensor), self._steps // COMPARE_EVERY_N_STEPS
        return stamp

    def _blocks(self) -> Tensor:
        """Return the present bits as integers, so that NaN equals itself. It is a view where the layout allows one."""
        flat = self.shared.present().data.contiguous().view(-1)
        is_aligned = flat.storage_offset() * flat.element_size() % self._word.itemsize == 0
        return (flat if is_aligned else flat.clone()).view(self._word).view(-1, self._width)

    @staticmethod
    def _read(blocks: Tensor, positions: Tensor) -> Tensor:
        return blocks.index_select(0, positions.to(blocks.device)).cpu()

    @staticmethod
    def _write(blocks: Tensor, patch: Patch) -> None:
        blocks.index_copy_(0, patch.positions.to(blocks.device), patch.blocks.to(blocks.device))


def _differing(blocks: Tensor, others: Tensor) -> Tensor:
    if not blocks.is_cpu:
        return (blocks != others).any(1).nonzero().flatten().cpu()
    # Numpy compares several times faster. DLPack, unlike ``numpy()``, leaves the storage resizable.
    words = np.flatnonzero(np.from_dlpack(blocks) != np.from_dlpack(others))
    return torch.from_numpy(words // blocks.shape[1]).unique_consecutive()
