"""``ReplicatedState``: the snapshot of a rank that has all of the state: where it comes from, and where it goes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from distroml.model.layout.recovery_plan import plan_recovery
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.elastic.recovery.agreement import Meeting, Resumed, SnapshotRecovery
from distroml.runtime.script.elastic.recovery.state import State
from distroml.runtime.script.elastic.recovery.status import newest_saved
from distroml.runtime.script.elastic.snapshots.saving import Saver
from distroml.runtime.script.elastic.snapshots.snapshot import ByRank, Snapshot, step_in, write
from distroml.runtime.training.communication.backends.gloo import RankGroup

WRITERS_PER_NODE = 2
"""When all ranks restart, these write the state for the others. One of them may be the rank that was lost."""


class ReplicatedState:
    """Lives as long as the loop. All ranks call the methods that take a group together; those raise ``CollectiveBroken``.

    Args:
        saver: None: this is not a job, and nobody would read a snapshot.
    """

    def __init__(self, state: State, saver: Saver | None) -> None:
        self._state, self._saver = state, saver
        self._snapshot: Snapshot | None = None
        self._settled_in = 0

    @property
    def newest_step(self) -> int:
        """The last step of which this rank has a copy."""
        return self._snapshot.step if self._snapshot else 0

    @property
    def size_bytes(self) -> int:
        """The size of a copy."""
        parts = self._snapshot.parts.values() if self._snapshot else ()
        return sum(tensor.nbytes for part in parts for tensor in part.tensors.values())

    def resume(self, group: RankGroup, meeting: Meeting) -> Resumed:
        """Restore the state that all ranks resume from."""
        handover, local = meeting.handover_path, self._snapshot
        file = None if local else self._newest_file(handover)
        recovery = SnapshotRecovery(group, self._state, meeting, file, self._settled_in)
        statuses = recovery.gather_statuses(local.step if local else None)
        plan = plan_recovery([status.memory() for status in statuses], None, newest_saved(statuses))
        self._snapshot, resumed = recovery.recover(plan, local)
        self._settled_in = group.generation
        self._state.restore(self._snapshot, group.rank)
        if handover is not None:
            handover.unlink(missing_ok=True)
        return resumed

    def _newest_file(self, handover: Path | None = None) -> Path | None:
        """Return the newer of the ``handover`` file and the saved state, or None if neither exists."""
        paths = handover, self._saver.path if self._saver else None
        return max((path for path in paths if path and path.exists()), key=step_in, default=None)

    def commit(self, group: RankGroup, step: int, own: ByRank, *, saves: bool) -> None:
        """All ranks have ended ``step``; it counts once this returns. ``saves``: a call of ``save`` follows."""
        if self._saver is not None:
            self.keep_copy_of(self.live(group, step, own))

    def live(self, group: RankGroup, step: int, own: ByRank) -> Snapshot:
        """Return the snapshot of a step that all ranks have just ended, with the script's own tensors."""
        return Snapshot(step, self._state.live(), own, group.world_size)

    def keep_copy_of(self, live: Snapshot) -> None:
        """Copy what ``live`` has returned. This needs no other rank."""
        # While it is overwritten there is none, so nobody can save or send half of one.
        before, self._snapshot = self._snapshot, None
        self._snapshot = replace(live, shared=self._state.copy(live.shared, {}, before)[0])

    def save(self, group: RankGroup) -> None:
        """Have rank 0 write the file from which the run resumes if no rank survives."""
        if group.rank == 0 and self._saver and self._snapshot:
            self._saver.save(self._snapshot)

    def save_on_leaving(self, group: RankGroup, step: int, *, can_exchange: bool) -> None:
        """A ``break`` or an error ends this rank's loop after ``step`` complete steps. The others may not come."""
        if not group.broken:
            self.save(group)
            self._tell_of_unsaved_steps(group, step, "the state (copy_every)")

    def _tell_of_unsaved_steps(self, group: RankGroup, step: int, copied: str) -> None:
        if group.rank == 0 and self._saver and self._snapshot and self._snapshot.step < step:
            say(
                f"distroml: {self._saver.path.name} has step {self._snapshot.step}, not {step}: that was the last copy of {copied}"
            )

    def is_needed_on_disk(self, rank: int, nodes: Sequence[str]) -> bool:
        """Whether a rank must ``hand_over`` if all restart. ``nodes`` has the node of each rank, or is empty."""
        return not nodes or nodes[:rank].count(nodes[rank]) < WRITERS_PER_NODE

    def hand_over(self, path: Path) -> None:
        """Leave what this rank has to the next process of its worker.

        Raises:
            DistroMLError: it cannot be written.
        """
        if self._snapshot is not None:
            write(self._snapshot, path, durable=False)

    def close(self) -> None:
        """Free the memory."""
        self._snapshot = None
        self._state.close()
