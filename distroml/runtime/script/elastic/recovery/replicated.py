"""``ReplicatedState``: the snapshot of a rank that has all of the state: where it comes from, and where it goes."""

from __future__ import annotations

from pathlib import Path

from distroml.runtime.script.elastic.recovery.agreement import Holdings, Meeting, Resumed, settle
from distroml.runtime.script.elastic.recovery.state import State
from distroml.runtime.script.elastic.snapshots.saving import Saver
from distroml.runtime.script.elastic.snapshots.snapshot import ByRank, Snapshot, write
from distroml.runtime.training.communication.backends.gloo import RankGroup


class ReplicatedState:
    """Lives as long as the loop. All ranks call the methods that take a group together; those raise ``CollectiveBroken``.

    Args:
        saver: None: this is not a job, and nobody would read a snapshot.
    """

    def __init__(self, state: State, saver: Saver | None) -> None:
        self._state, self._saver = state, saver
        self._snapshot: Snapshot | None = None
        self._settled_in = 0

    def resume(self, group: RankGroup, meeting: Meeting) -> Resumed:
        """Restore the state that all ranks resume from."""
        handover = meeting.handover_path
        paths = [one for one in (self._saver.path if self._saver else None, handover) if one]
        held = Holdings(self._snapshot, self._settled_in, paths)
        self._snapshot, resumed = settle(group, self._state, meeting, held)
        self._settled_in = group.generation
        self._state.restore(self._snapshot, group.rank)
        if handover is not None:
            handover.unlink(missing_ok=True)
        return resumed

    def commit(self, group: RankGroup, step: int, own: ByRank, *, saves: bool) -> None:
        """All ranks have ended ``step``; it counts once this returns. ``saves``: a call of ``save`` follows."""
        if self._saver is not None:
            # While it is overwritten there is none, so nobody can save or send half of one.
            before, self._snapshot = self._snapshot, None
            self._snapshot = Snapshot(step, self._state.shared(before), own, group.world_size)

    def save(self, group: RankGroup) -> None:
        """Have rank 0 write the file from which the run resumes if no rank survives."""
        if group.rank == 0 and self._saver and self._snapshot:
            self._saver.save(self._snapshot)

    def save_on_leaving(self, group: RankGroup, step: int, *, can_exchange: bool) -> None:
        """A ``break`` or an error ends this rank's loop after ``step`` complete steps. The others may not come."""
        if not group.broken:
            self.save(group)

    def hand_over(self, path: Path) -> None:
        """Leave what this rank has to the next process of its worker.

        Raises:
            DistroMLError: it cannot be written.
        """
        if self._snapshot is not None:
            write(self._snapshot, path)

    def close(self) -> None:
        """Free the memory."""
        self._snapshot = None
        self._state.close()
