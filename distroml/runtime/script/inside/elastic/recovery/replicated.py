"""Stores, saves and recovers the state of an elastic script when every rank has all of it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from distroml.model.layout.recovery_plan import plan_recovery
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside.elastic.recovery.agreement import (
    RecoveryContext,
    Resumed,
    SnapshotRecovery,
)
from distroml.runtime.script.inside.elastic.recovery.state import State
from distroml.runtime.script.inside.elastic.recovery.status import newest_saved
from distroml.runtime.script.inside.elastic.state.saving import Saver
from distroml.runtime.script.inside.elastic.state.snapshot import ByRank, Snapshot, step_in, write
from distroml.runtime.training.communication.backends.gloo import RankGroup

WRITERS_PER_NODE = 2
"""The number of ranks per node that write the state when all restart, allowing for one failed rank."""


class ReplicatedState:
    """The owner of one rank's memory snapshot of a replicated state, for the lifetime of the loop.

    All ranks must call the methods that take a group together. Those methods may raise ``CollectiveBroken``.

    Args:
        saver: writes the state file. If it is None, the script is not in a job and steps are not copied.
    """

    def __init__(self, state: State, saver: Saver | None) -> None:
        self._state, self._saver = state, saver
        self._snapshot: Snapshot | None = None
        self._recovered_generation = 0

    @property
    def newest_step(self) -> int:
        """The last step of which this rank has a copy."""
        return self._snapshot.step if self._snapshot else 0

    @property
    def size_bytes(self) -> int:
        """The size of the tensors in this rank's memory snapshot."""
        parts = self._snapshot.parts.values() if self._snapshot else ()
        return sum(tensor.nbytes for part in parts for tensor in part.tensors.values())

    def resume(self, group: RankGroup, meeting: RecoveryContext) -> Resumed:
        """Agree with the other ranks on the state to resume from, and restore the script's objects to it."""
        handover, local = meeting.handover_path, self._snapshot
        file = None if local else self._newest_file(handover)
        recovery = SnapshotRecovery(group, self._state, meeting, file, self._recovered_generation)
        statuses = recovery.gather_statuses(local.step if local else None)
        plan = plan_recovery([status.memory() for status in statuses], None, newest_saved(statuses))
        self._snapshot, resumed = recovery.recover(plan, local)
        self._recovered_generation = group.generation
        self._state.restore(self._snapshot, group.rank)
        if handover is not None:
            handover.unlink(missing_ok=True)
        return resumed

    def _newest_file(self, handover: Path | None = None) -> Path | None:
        """Return the newer of the ``handover`` file and the saved state, or None if neither exists."""
        paths = handover, self._saver.path if self._saver else None
        return max((path for path in paths if path and path.exists()), key=step_in, default=None)

    def commit(self, group: RankGroup, step: int, own: ByRank, *, saves: bool) -> None:
        """Commit a step that all ranks have finished, copying the state and the per-rank values ``own`` if needed.

        Args:
            saves: whether a call to ``save`` follows.
        """
        if self._saver is not None:
            self.keep_copy_of(self.live(group, step, own))

    def live(self, group: RankGroup, step: int, own: ByRank) -> Snapshot:
        """Return a memory snapshot of the step just finished, referencing the script's tensors without copying."""
        return Snapshot(step, self._state.live(), own, group.world_size)

    def keep_copy_of(self, live: Snapshot) -> None:
        """Store a host copy of a snapshot that ``live`` returned, without involving other ranks."""
        # Unset the snapshot while it is overwritten, so that a partial one is never saved or sent.
        before, self._snapshot = self._snapshot, None
        self._snapshot = replace(live, shared=self._state.copy(live.shared, {}, before)[0])

    def save(self, group: RankGroup) -> None:
        """Have rank 0 write the file from which the run resumes if no rank survives."""
        if group.rank == 0 and self._saver and self._snapshot:
            self._saver.save(self._snapshot)

    def save_on_leaving(self, group: RankGroup, step: int, *, can_exchange: bool) -> None:
        """Save the last copy, if possible, when a ``break`` or an error exits the loop after ``step`` steps.

        The other ranks may still be in their loops.
        """
        if not group.broken:
            self.save(group)
            self._warn_of_unsaved_steps(group, step, "the state (copy_every)")

    def _warn_of_unsaved_steps(self, group: RankGroup, step: int, copied: str) -> None:
        if group.rank == 0 and self._saver and self._snapshot and self._snapshot.step < step:
            say(
                f"distroml: {self._saver.path.name} has step {self._snapshot.step}, not {step}: that was the last copy of {copied}"
            )

    def is_needed_on_disk(self, rank: int, nodes: Sequence[str]) -> bool:
        """Return whether ``rank`` must write its memory snapshot to disk (``hand_over``) when all ranks restart.

        ``nodes`` lists the node of each rank, or is empty if that is unknown.
        """
        return not nodes or nodes[:rank].count(nodes[rank]) < WRITERS_PER_NODE

    def hand_over(self, path: Path) -> None:
        """Write this rank's memory snapshot to ``path`` for its worker's next process.

        Raises:
            DistroMLError: the file cannot be written.
        """
        if self._snapshot is not None:
            write(self._snapshot, path, durable=False)

    def close(self) -> None:
        """Drop the memory snapshot, and release its host memory."""
        self._snapshot = None
        self._state.close()
