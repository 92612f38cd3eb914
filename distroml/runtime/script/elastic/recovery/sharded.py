"""``ReplicatedState`` for a state of which each rank has only some pieces.

A rank overwrites its snapshot only after a vote (``recovery.vote``); one that is cut off in the vote keeps both versions.
The saved file has whole tensors, so any strategy on any number of ranks resumes from it.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from distroml.model.layout.pieces import COMMON
from distroml.model.layout.versions import Holding, Move, Version, moves_to, newest_whole
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.elastic.peers import all_leave
from distroml.runtime.script.elastic.recovery.agreement import (
    SAVED,
    SCRATCH,
    Meeting,
    Resumed,
    agreed_standings,
    first_snapshot,
    has_old_ranks,
    read_fitting,
    senders_to,
    share,
)
from distroml.runtime.script.elastic.recovery.pieces import PieceState
from distroml.runtime.script.elastic.recovery.replicated import ReplicatedState
from distroml.runtime.script.elastic.recovery.state import State
from distroml.runtime.script.elastic.snapshots import snapshot as files
from distroml.runtime.script.elastic.snapshots.saving import Saver
from distroml.runtime.script.elastic.snapshots.snapshot import ByRank, Snapshot
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.recovery.rank_status import NO_STATE, RankStatus, choose_source
from distroml.runtime.training.recovery.transfer import gather_values, send_pieces
from distroml.runtime.training.recovery.vote import all_will_update


class StateLost(Exception):
    """The run has to start over, and this process no longer has the first state."""


class ShardedState(ReplicatedState):
    """For ``zero`` and for error feedback, which ``pieces`` distinguishes."""

    def __init__(self, state: State, saver: Saver | None, pieces: PieceState) -> None:
        super().__init__(state, saver)
        self._pieces, self._has_old_ranks = pieces, False
        self._spare: Snapshot | None = None
        """A version of which this rank does not know whether the others have advanced to it."""

    @property
    def newest_step(self) -> int:
        return max(self._versions(), default=0)

    # --- between generations -----------------------------------------------------------------------------------

    def resume(self, group: RankGroup, meeting: Meeting) -> Resumed:
        """Also raises ``StateLost``."""
        handed = _handover_paths(meeting.handover_path) if meeting.handover_path else ()
        if handed and not self._versions():
            self._snapshot, self._spare = (
                read_fitting(one, self._state) if one.exists() else None for one in handed
            )
        saver = self._saver
        saved_step = files.step_in(saver.path) if saver and saver.path.exists() else NO_STATE
        standings = agreed_standings(group, self._state, meeting, saved_step, self._settled_in)
        self._has_old_ranks = has_old_ranks(standings)
        self._pieces.join(group, meeting.nodes)
        version, mine, origin = self._find(group, standings)
        snapshot = self._spread(group, version, mine, meeting)
        held = self._pieces.restore(snapshot)
        self._snapshot = replace(snapshot, pieces=held, began=(group.generation, snapshot.step))
        self._spare, self._settled_in = None, group.generation
        for path in handed:
            path.unlink(missing_ok=True)
        return Resumed(snapshot.step, origin, self._has_old_ranks)

    def _versions(self) -> dict[int, Snapshot]:
        return {one.step: one for one in (self._snapshot, self._spare) if one is not None}

    def _find(
        self, group: RankGroup, standings: list[RankStatus]
    ) -> tuple[Version, Snapshot | None, str]:
        """The version to resume from, what this rank has of it, and where it comes from."""
        versions, count = self._versions(), self._pieces.count
        holding = Holding(
            {step: [COMMON, *one.pieces] for step, one in versions.items()},
            *max((one.began for one in versions.values()), default=(0, 0)),
        )
        saved_step = max(0, *(one.position for one in standings))
        if version := newest_whole(gather_values(group, holding, Holding), count, saved_step):
            mine = versions[version.step] if version.held[group.rank] else None
            return version, mine, "the ranks' pieces"
        self.close()
        source, origin, whole = choose_source(standings, None), SAVED, None
        if source is None:
            if any(one.former for one in standings):
                broken = group.break_off(
                    "recovery", "a piece of the state has no holder left, and no file has it"
                )
                raise StateLost(str(broken)) if self._settled_in else broken
            source, origin, whole = 0, SCRATCH, first_snapshot(group, self._state)
        elif group.rank == source and self._saver is not None:
            whole = read_fitting(self._saver.path, self._state)
        held = [[COMMON, *range(count)] * (rank == source) for rank in range(group.world_size)]
        mine = self._pieces.split(whole) if whole and group.rank == source else None
        return Version(saved_step, held), mine, origin

    def _spread(
        self, group: RankGroup, version: Version, mine: Snapshot | None, meeting: Meeting
    ) -> Snapshot:
        """Send the common part to all ranks, and each piece to its holders."""
        behind = [rank for rank, held in enumerate(version.held) if not held]
        source = next(rank for rank, held in enumerate(version.held) if held)
        senders = [] if self._has_old_ranks else senders_to(behind, meeting.nodes)
        delivery = meeting.delivery
        common = share(
            group, mine and replace(mine, pieces={}), source, behind, delivery, senders=senders
        )
        own = mine.pieces if mine else {}
        arrived = send_pieces(group, moves_to(self._pieces.layout, version.held), own, delivery)
        # Ranks that pass the barrier let go of what they have sent, also if this one is cut off in it.
        others = [one for one in self._versions().values() if mine and one.step != version.step]
        self._snapshot = replace(common, pieces=own | arrived)
        self._spare = next(iter(others), None)
        group.barrier()
        return self._snapshot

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

    # --- within one --------------------------------------------------------------------------------------------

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
        """Keep it beside the last copy, since the holders of other pieces may have only that."""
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
            self._tell_of_unsaved_steps(group, step, self._pieces.copied)

    def _save_if_all_leave(self, group: RankGroup) -> bool:
        with suppress(CollectiveBroken):
            if all_leave(group):
                if not self._has_old_ranks and all(gather_values(group, bool(self._spare), bool)):
                    self._snapshot, self._spare = self._spare, None
                try:
                    self.save(group)
                finally:
                    group.barrier()  # nobody gives up its pieces before the file has them
                return True
        return False


def _handover_paths(path: Path) -> tuple[Path, ...]:
    return path, path.with_stem(f"{path.stem}-spare")
