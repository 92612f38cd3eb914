"""The step in progress on one rank, and the rows of bytes in which its notes travel."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from distroml.errors import DistroMLError
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.gradients.reduction import ALIGNMENT
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step import notes as step_notes
from distroml.runtime.training.step.notes import BUSY, Pace, ShardNote, StepTotals
from distroml.runtime.training.step.running_stats import RunningStatistics
from distroml.runtime.training.step.undo.step_start import StepStart
from distroml.runtime.training.step.weighting.evidence import Evidence
from distroml.runtime.training.step.weighting.shares import Share

if TYPE_CHECKING:
    from distroml.runtime.training.batches.indexed import LocalBatch

CALLED, SKIPPED = 32, 64
"""Per-step flags: ``train_step`` called ``backward`` for a part of the batch; it returned without
doing so."""
ANY_REQUEST = 2**53
"""Placeholder save request of all but a rank's last shard, which carries the real one."""


@dataclass
class OpenStep:
    """The step in progress."""

    state: TrainState
    number: int
    """Steps completed before it."""
    shards: Sequence[LocalBatch]
    """This rank's shards."""
    flags: int
    ready: Callable[[], int | None]
    start: StepStart
    notes: list[ShardNote]
    place: int = 0
    """Index of the current shard on this rank."""
    adding: bool = False
    """Whether an earlier part of the present shard has been computed."""
    last: bool = True
    """Whether the present part is this rank's last one."""
    is_one: bool = True
    """Whether it is the only one."""
    calls: int = 0
    """Calls of ``backward`` in the current part."""
    kept: dict[nn.Parameter, Tensor] = field(default_factory=dict)
    """Gradients of earlier backward passes, which this one adds to."""
    has_mixed: bool = False
    """Whether it has exchanged gradients after parameters had changed."""
    has_exchanged: bool = False
    """Whether ``train_step`` has used a collective in it."""
    totals: StepTotals | None = None
    save_request: int = ANY_REQUEST
    batch: Any = None
    """The present part."""
    count: object = None
    """What the adapter's ``loss_count`` returns for it."""
    share: Share = Share(0, 0.0)
    """Of the newest part that was counted."""

    def count_part(
        self, place: int, loss: float, metrics: dict[str, float], part: Evidence, *, last: bool
    ) -> None:
        """Add a part to its shard's note. With the last one, ask whether this rank could save after the step."""
        note, self.share = self.notes[place], part.part
        note.add(loss, metrics, part)
        if set(note.sums) != set(self.notes[0].sums):
            raise DistroMLError(
                "dist.backward was given different metrics for the shards of a batch: "
                f"{sorted(note.sums)}, {sorted(self.notes[0].sums)}"
            )
        if last:
            request = self.ready()
            self.flags = self.flags & ~BUSY | BUSY * (request is None)
            self.save_request = request or 0


class NoteRows:
    """One row for each logical shard: its note, then the model's running statistics."""

    def __init__(self, shards: LogicalShards, statistics: RunningStatistics) -> None:
        self._shards, self._statistics = shards, statistics
        self.packed = torch.empty((0, 0), dtype=torch.uint8)
        """This rank's rows."""

    def write(
        self, step: OpenStep, place: int, statistics: Sequence[Tensor], waited_s: float, pace: Pace
    ) -> None:
        """Pack what the other ranks should know of the shard at ``place``."""
        note = step.notes[place]
        note_bytes = step_notes.size_of(note)
        end = note_bytes + self._statistics.size_bytes
        shape = (self._shards.most, -(-end // ALIGNMENT) * ALIGNMENT)
        if self.packed.shape != shape:
            self.packed = torch.zeros(shape, dtype=torch.uint8)
        row = self.packed[place]
        step_notes.write(
            note,
            row[:note_bytes],
            step=step.number,
            options=step.start.options_digest,
            flags=step.flags,
            waited_s=waited_s,
            pace=pace,
            save_request=step.save_request,
        )
        self._statistics.pack(row[note_bytes:end], statistics)

    def by_shard(self, gathered: Tensor) -> Tensor:
        """Rows of all ranks, [world_size, most, width], as rows of all shards."""
        rows = gathered.reshape(-1, gathered.shape[-1])
        return rows if self._shards.is_one_to_one else rows[self._shards.padded_rows]

    def read(self, step: OpenStep, rows: Tensor) -> StepTotals:
        """The totals of the rows of all shards. The model gets their running statistics."""
        note = step.notes[0]
        note_bytes = step_notes.size_of(note)
        totals, samples = step_notes.read(rows[:, :note_bytes], sorted(note.sums), step.number)
        if self._shards.count > 1:
            end = note_bytes + self._statistics.size_bytes
            self._statistics.combine(rows[:, note_bytes:end], samples)
        else:
            self._statistics.end_alone()
        return totals
