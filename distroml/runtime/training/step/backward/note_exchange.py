"""Exchanges each shard's note (loss, counts and flags) and the model's running statistics between ranks."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.backends.pending import Pending
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.communication.staging import Readback
from distroml.runtime.training.gradients.reduction import ALIGNMENT
from distroml.runtime.training.step import notes
from distroml.runtime.training.step.notes import RankFacts, ShardNote, StepTotals
from distroml.runtime.training.step.running_stats import RunningStatistics


class NoteExchange:
    """Packs, sends and combines one row of bytes per logical shard: its ``ShardNote``, then its running statistics."""

    def __init__(
        self,
        group: RankGroup,
        shards: LogicalShards,
        statistics: RunningStatistics,
        readback: Readback,
    ) -> None:
        self._group, self._shards = group, shards
        self._statistics, self._readback = statistics, readback
        self._sent: Pending | None = None
        self.packed = torch.empty((0, 0), dtype=torch.uint8)
        """The rows of this rank."""

    def write(
        self, index: int, note: ShardNote, facts: RankFacts, statistics: Sequence[Tensor]
    ) -> None:
        """Pack the row of this rank's shard number ``index``."""
        note_bytes = notes.size_of(note)
        end = note_bytes + self._statistics.size_bytes
        shape = (self._shards.most, -(-end // ALIGNMENT) * ALIGNMENT)
        if self.packed.shape != shape:
            self.packed = torch.zeros(shape, dtype=torch.uint8)
        row = self.packed[index]
        notes.write(note, facts, row[:note_bytes])
        self._statistics.pack(row[note_bytes:end], statistics)

    def wait_for_device(self) -> None:
        """Wait for the losses and metrics that are still on the device, which completes the rows of all parts so far."""
        self._readback.wait(self._group.check)

    def reset(self) -> None:
        """Forget what was sent during the previous backward pass."""
        self._sent = None

    def send(self) -> Pending:
        """Start sending this rank's rows to all ranks."""
        self.wait_for_device()
        self._sent = self._group.all_gather_async(self.packed)
        return self._sent

    def receive(self) -> Tensor:
        """Return the rows of all shards. This rank's are sent first, unless ``send`` has done that."""
        return self._by_shard((self._sent or self.send()).wait())

    def gather(self) -> Tensor:
        """Return the rows of all shards through a blocking collective, for steps that exchange no gradients."""
        self.wait_for_device()
        if self._shards.count == 1:
            return self.packed
        return self._by_shard(self._group.all_gather(self.packed))

    def combine(self, rows: Tensor, own: ShardNote, step: int) -> StepTotals:
        """Return the totals of all shards' rows, and give the model their merged running statistics.

        Args:
            own: any note of this rank, which has the names of the metrics.
        """
        note_bytes = notes.size_of(own)
        totals, samples = notes.read(rows[:, :note_bytes], sorted(own.sums), step)
        if self._shards.count > 1:
            end = note_bytes + self._statistics.size_bytes
            self._statistics.combine(rows[:, note_bytes:end], samples)
        else:
            self._statistics.end_alone()
        return totals

    def _by_shard(self, gathered: Tensor) -> Tensor:
        """Reorder gathered rows of the shape [ranks, most shards of a rank, width] by logical shard."""
        rows = gathered.reshape(-1, gathered.shape[-1])
        return rows if self._shards.is_one_to_one else rows[self._shards.padded_rows]
