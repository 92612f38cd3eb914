"""Stores, saves and recovers the state of an elastic script when each rank has only some shards (pieces).

A rank overwrites its memory snapshot only after all ranks have confirmed that they will update theirs
(``recovery.vote``). If that exchange is interrupted, it keeps both versions. The state file has whole tensors, so a run
can resume from it with any strategy and world size.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from distroml.model.layout.pieces import COMMON
from distroml.model.layout.recovery_plan import FromPeers, plan_recovery
from distroml.model.layout.versions import Holding, Move, moves_to
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside.elastic.peers import all_leave
from distroml.runtime.script.inside.elastic.recovery.agreement import (
    RecoveryContext,
    Resumed,
    SnapshotRecovery,
    read_matching_snapshot,
)
from distroml.runtime.script.inside.elastic.recovery.pieces import PieceState
from distroml.runtime.script.inside.elastic.recovery.replicated import ReplicatedState
from distroml.runtime.script.inside.elastic.recovery.state import State
from distroml.runtime.script.inside.elastic.recovery.status import newest_saved
from distroml.runtime.script.inside.elastic.state import snapshot as files
from distroml.runtime.script.inside.elastic.state.saving import Saver
from distroml.runtime.script.inside.elastic.state.snapshot import ByRank, Snapshot
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.recovery.transfer import gather_values, send_pieces
from distroml.runtime.training.recovery.vote import all_will_update


class _PieceRecovery(SnapshotRecovery):
    """One rank's part in recovering the sharded state of an elastic script."""

    _is_sharded = True

    def __init__(
        self,
        group: RankGroup,
        state: State,
        meeting: RecoveryContext,
        file: Path | None,
        generation: int,
        pieces: PieceState,
    ) -> None:
        super().__init__(group, state, meeting, file, generation)
        self._pieces = pieces

    def _from_peers(self, plan: FromPeers) -> str:
        self._send_parts(plan.source, plan.behind, plan.moves)
        return "the ranks' pieces"

    def _distribute(self, source: int) -> None:
        pieces, ranks = self._pieces, range(self._group.world_size)
        is_source = self._group.rank == source
        self._snapshot = pieces.split(self._snapshot) if self._snapshot and is_source else None
        held = [range(pieces.count if rank == source else 0) for rank in ranks]
        others = [rank for rank in ranks if rank != source]
        self._send_parts(source, others, moves_to(pieces.layout, held))

    def _send_parts(self, source: int, behind: list[int], moves: list[Move]) -> None:
        """Exchange state with the other ranks, and update this rank's memory snapshot with what it receives.

        Rank ``source`` provides the replicated state for the outdated ranks in ``behind``. Each of ``moves`` then
        copies one shard from one rank to another. All ranks must call this together.
        """
        local = self._snapshot
        common = self._share(local and replace(local, pieces={}), source, behind)
        pieces = local.pieces if local else {}
        received = send_pieces(self._group, moves, pieces, self._meeting.delivery)
        self._snapshot = replace(common, pieces=pieces | received)


class ShardedState(ReplicatedState):
    """The owner of one rank's memory snapshots of a sharded state (``zero`` or error feedback)."""

    def __init__(self, state: State, saver: Saver | None, pieces: PieceState) -> None:
        super().__init__(state, saver)
        self._pieces = pieces
        self._spare: Snapshot | None = None
        """A second memory snapshot, stored while this rank does not know which of the two steps the others have."""

    @property
    def newest_step(self) -> int:
        return max(self._versions(), default=0)

    # --- between generations -----------------------------------------------------------------------------------

    def resume(self, group: RankGroup, meeting: RecoveryContext) -> Resumed:
        """Recover this rank's shards of the state together with the other ranks, and restore the script's objects.

        Raises:
            StateLost: a piece has no holder left and there is no state file, so this process must restart.
        """
        handover_paths = _handover_paths(meeting.handover_path) if meeting.handover_path else ()
        if handover_paths and not self._versions():
            self._snapshot, self._spare = (
                read_matching_snapshot(path, self._state) if path.exists() else None
                for path in handover_paths
            )
        snapshot, resumed = self._recover(group, meeting)
        held = self._pieces.restore(snapshot)
        self._snapshot = replace(snapshot, pieces=held, began=(group.generation, snapshot.step))
        self._spare, self._recovered_generation = None, group.generation
        for path in handover_paths:
            path.unlink(missing_ok=True)
        return resumed

    def _versions(self) -> dict[int, Snapshot]:
        return {
            snapshot.step: snapshot
            for snapshot in (self._snapshot, self._spare)
            if snapshot is not None
        }

    def _holding(self) -> Holding:
        versions = self._versions()
        return Holding(
            {step: [COMMON, *snapshot.pieces] for step, snapshot in versions.items()},
            *max((snapshot.began for snapshot in versions.values()), default=(0, 0)),
        )

    def _recover(self, group: RankGroup, context: RecoveryContext) -> tuple[Snapshot, Resumed]:
        """Plan and execute the recovery, and wait until every rank has its shards of the state."""
        pieces, file = self._pieces, self._newest_file()
        recovery = _PieceRecovery(
            group, self._state, context, file, self._recovered_generation, pieces
        )
        statuses = recovery.gather_statuses()
        pieces.join(group, context.nodes)
        holdings = gather_values(group, self._holding(), Holding)
        plan = plan_recovery(
            [status.memory(holding) for status, holding in zip(statuses, holdings, strict=True)],
            pieces.layout,
            newest_saved(statuses),
            piece_count=pieces.count,
        )
        local = spare = None
        if not isinstance(plan, FromPeers):
            self.close()  # free the unusable pieces before a complete state is loaded
        elif plan.held[group.rank]:
            versions = self._versions()
            local = versions.pop(plan.step)
            spare = next(iter(versions.values()), None)
        snapshot, resumed = recovery.recover(plan, local)
        # Store the pieces first: their senders may pass the barrier and drop them even if it fails here.
        self._snapshot, self._spare = snapshot, spare
        group.barrier()
        return snapshot, resumed

    def is_needed_on_disk(self, rank: int, nodes: Sequence[str]) -> bool:
        return True

    def hand_over(self, path: Path) -> None:
        for version, file in zip((self._snapshot, self._spare), _handover_paths(path), strict=True):
            if version is None:
                file.unlink(missing_ok=True)
            else:
                files.write(version, file, durable=False)

    def close(self) -> None:
        super().close()
        self._spare = None

    # --- within a generation -----------------------------------------------------------------------------------

    def commit(self, group: RankGroup, step: int, own: ByRank, *, saves: bool) -> None:
        before = self._snapshot
        if self._saver is None or before is None or not (saves or self._pieces.is_due(step)):
            return
        self._pieces.update_buddies()
        is_sure = all_will_update(group)
        if is_sure:
            self._snapshot = None  # while it is overwritten
        shared, pieces = self._pieces.copy(before if is_sure else None)
        after = Snapshot(step, shared, own, group.world_size, pieces, before.began)
        if is_sure:
            self._snapshot = after
        else:
            self._spare = after
            group.check()

    def live(self, group: RankGroup, step: int, own: ByRank) -> Snapshot:
        assert self._snapshot is not None  # the ranks have resumed
        self._pieces.update_buddies()
        shared, pieces = self._pieces.live()
        return Snapshot(step, shared, own, group.world_size, pieces, self._snapshot.began)

    def keep_copy_of(self, live: Snapshot) -> None:
        """Store a copy of ``live`` in addition to the last copy, which may be all that other ranks have."""
        shared, pieces = self._state.copy(live.shared, live.pieces, None)
        self._spare = replace(live, shared=shared, pieces=pieces)

    def save(self, group: RankGroup) -> None:
        if self._saver is None or self._snapshot is None:
            return
        began_s, own = time.monotonic(), self._snapshot.pieces
        holders = enumerate(self._pieces.layout.holders)
        moves = [Move(piece, ranks[0], 0) for piece, ranks in holders if 0 not in ranks]
        arrived = send_pieces(group, moves, own)
        if group.rank == 0:
            whole = self._pieces.merge(replace(self._snapshot, pieces=own | arrived))
            self._saver.save(whole, began_s)

    def save_on_leaving(self, group: RankGroup, step: int, *, can_exchange: bool) -> None:
        if self._saver is None or self._snapshot is None:
            return
        file = self._saver.path.name
        if not (can_exchange and self._save_if_all_leave(group)):
            say(
                f"distroml: step {step} is not saved to {file}: each rank has only a part of the state, and they did not "
                "leave the loop together"
            )
        else:
            self._warn_of_unsaved_steps(group, step, self._pieces.copied)

    def _save_if_all_leave(self, group: RankGroup) -> bool:
        """Save the state if all ranks are leaving the loop together, and return whether it was saved."""
        with suppress(CollectiveBroken):
            if all_leave(group):
                if all(gather_values(group, bool(self._spare), bool)):
                    self._snapshot, self._spare = self._spare, None
                try:
                    self.save(group)
                finally:
                    group.barrier()  # no rank drops its pieces before the file is written
                return True
        return False


def _handover_paths(path: Path) -> tuple[Path, ...]:
    return path, path.with_stem(f"{path.stem}-spare")
