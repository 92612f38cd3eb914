"""The status that the ranks of an elastic script exchange at the start of a generation."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import NamedTuple

from distroml.errors import DistroMLError
from distroml.model.layout.recovery_plan import Position, RankMemory, Saved
from distroml.model.layout.versions import Holding

_ROW = struct.Struct(">qq32s32sq")
_NO_STATE = -1


class ScriptStatus(NamedTuple):
    """One rank's configuration and progress at the start of a generation."""

    total_steps: int
    options: bytes
    """The SHA-256 of the strategy and compression settings."""
    registered: bytes
    """The SHA-256 of the model's structure and the names of the other registered objects."""
    generation: int = 0
    """The last generation in which the process completed a recovery, or 0."""
    memory_step: int | None = None
    """The step of a replicated memory snapshot. Sharded ranks exchange a ``Holding`` instead."""
    saved_step: int | None = None
    """The step of the rank's newest state file. It is only sent if ``memory_step`` is None."""

    def encode(self, *, sharded: bool) -> bytes:
        """Serialize the status as a row of fixed size.

        The row has one field for both steps. For a replicated state, its lowest bit says which it holds.
        """
        if self.memory_step is not None:
            step = self.memory_step << 1 | 1
        elif self.saved_step is not None:
            step = self.saved_step if sharded else self.saved_step << 1
        else:
            step = _NO_STATE
        settings = self.total_steps, self.options, self.registered
        return _ROW.pack(step, *settings, self.generation)

    @classmethod
    def decode(cls, row: bytes, *, sharded: bool) -> ScriptStatus:
        """Parse a row that ``encode`` produced."""
        step, total_steps, options, registered, generation = _ROW.unpack(row)
        status = cls(total_steps, options, registered, generation)
        if step == _NO_STATE:
            return status
        step, in_memory = (step, False) if sharded else divmod(step, 2)
        return status._replace(memory_step=step) if in_memory else status._replace(saved_step=step)

    def memory(self, holding: Holding | None = None) -> RankMemory:
        """Describe the rank's in-memory state for ``plan_recovery``.

        For a sharded state, ``holding`` lists the shards that the rank has for each step.
        """
        has_started = self.generation > 0
        if holding is not None:
            positions = [Position(step) for step in holding.pieces]
            return RankMemory(positions, holding, self.generation, has_started)
        positions = [] if self.memory_step is None else [Position(self.memory_step)]
        # Another generation may have computed the same step with another world size.
        return RankMemory(positions, None, self.generation, has_started, lineage=(self.generation,))


def newest_saved(statuses: Sequence[ScriptStatus]) -> Saved | None:
    """Return the newest state file of any rank, to be read by the lowest rank that has it."""
    files = [
        Saved(status.saved_step, reader=rank)
        for rank, status in enumerate(statuses)
        if status.saved_step is not None
    ]
    return max(files, key=lambda file: file.step, default=None)


def check_agreement(statuses: Sequence[ScriptStatus]) -> None:
    """Raise ``DistroMLError`` unless all ranks have the same step count, options and registered objects."""
    first = statuses[0]
    for rank, status in enumerate(statuses):
        if status.total_steps != first.total_steps:
            raise DistroMLError(
                f"Rank 0 calls run.steps({first.total_steps}) and rank {rank} run.steps({status.total_steps}); all need "
                "the same number."
            )
        if status.options != first.options:
            raise DistroMLError(
                f"Rank {rank} has another strategy or compression than rank 0; all must give distroml.elastic the same."
            )
        if status.registered != first.registered:
            raise DistroMLError(
                f"Rank {rank} has another model than rank 0, or other registered objects; all must give "
                "distroml.elastic the same."
            )
