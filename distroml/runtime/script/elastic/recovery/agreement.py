"""Gives ranks that have just met the same snapshot: the furthest one in memory or in a file, else rank 0's first weights."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from distroml.errors import DistroMLError
from distroml.runtime.script.elastic.peers import compare
from distroml.runtime.script.elastic.recovery.state import State
from distroml.runtime.script.elastic.snapshots import snapshot as files
from distroml.runtime.script.elastic.snapshots.snapshot import Snapshot
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.recovery.device_transfer import Delivery
from distroml.runtime.training.recovery.rank_status import (
    NO_STATE,
    RankStatus,
    choose_source,
    gather_standings,
)
from distroml.runtime.training.recovery.state_transfer import Transfer, pack, worth_striping
from distroml.runtime.training.recovery.striped_transfer import choose_senders
from distroml.spec import JobSpec

SCRATCH, SAVED = "scratch", "its saved state"
REVISION = 1
"""The version of what ranks exchange, which each tells in the flags of its status. Release d87c5ace tells 0, and its ranks meet
newer ones while a new version is installed beside a running job."""


class Meeting(NamedTuple):
    """What a rank knows of a generation beside its group."""

    total_steps: int
    spec: JobSpec
    """Strategy and compression."""
    nodes: Sequence[str]
    handover_path: Path | None
    delivery: Delivery


class Holdings(NamedTuple):
    """What a rank contributes."""

    snapshot: Snapshot | None
    generation: int
    """The generation in which its snapshot was last agreed on; 0 if it has none."""
    paths: Sequence[Path]
    """Paths that may hold a saved snapshot."""


class Resumed(NamedTuple):
    """What the ranks of a generation have agreed on."""

    step: int
    origin: str
    """Where the state came from, for people."""
    has_old_ranks: bool


def settle(
    group: RankGroup, state: State, meeting: Meeting, held: Holdings
) -> tuple[Snapshot, Resumed]:
    """Return the snapshot that all ranks resume from, and what they have agreed on.

    Raises:
        CollectiveBroken: a rank is gone.
        DistroMLError: the ranks do not train the same thing, or the file is of no use.
    """
    snapshot = held.snapshot
    saved = {} if snapshot else {files.step_in(one): one for one in held.paths if one.exists()}
    # At the same step, memory wins over a file.
    position = 2 * snapshot.step + 1 if snapshot else 2 * max(saved) if saved else NO_STATE
    standings = agreed_standings(group, state, meeting, position, held.generation)
    source = choose_source(standings, None)
    if source is None:
        source, origin = 0, SCRATCH
        snapshot = first_snapshot(group, state)
    elif standings[source].former:
        origin = f"rank {source}"
    else:
        origin = SAVED
        if group.rank == source:
            snapshot = read_fitting(saved[max(saved)], state)
    behind = ranks_behind(standings, source)
    senders = [] if has_old_ranks(standings) else senders_to(behind, meeting.nodes)
    snapshot = share(group, snapshot, source, behind, meeting.delivery, senders=senders)
    return snapshot, Resumed(snapshot.step, origin, has_old_ranks(standings))


def agreed_standings(
    group: RankGroup, state: State, meeting: Meeting, position: int, former: int
) -> list[RankStatus]:
    """Where each rank stands; raises as ``settle`` does."""
    options = hashlib.sha256(repr((meeting.spec.distributed, meeting.spec.compression)).encode())
    mine = RankStatus(
        position, meeting.total_steps, options.digest(), state.layout, REVISION, former
    )
    standings = gather_standings(group, mine)
    _check_agreement(standings)
    return standings


def has_old_ranks(standings: Sequence[RankStatus]) -> bool:
    """Whether some rank knows only the exchanges of an earlier ``REVISION``, so that all must keep to those."""
    return any(status.flags < REVISION for status in standings)


def first_snapshot(group: RankGroup, state: State) -> Snapshot:
    """That of ranks that have made no step."""
    own = compare(group, "the start", state.own())
    return Snapshot(0, state.shared(None), own, group.world_size)


def ranks_behind(standings: Sequence[RankStatus], source: int) -> list[int]:
    """The ranks that need the snapshot of ``source``. The same step of another generation may
    differ, since worlds shrink."""
    best = standings[source]
    return [
        rank
        for rank, one in enumerate(standings)
        if rank != source and (not one.former or one != best)
    ]


def senders_to(behind: Sequence[int], nodes: Sequence[str]) -> list[int]:
    """Choose among the other ranks those that each send a share of the snapshot."""
    holders = [rank for rank in range(len(nodes)) if rank not in behind]
    return choose_senders(holders, behind[0], nodes) if behind else []


def _check_agreement(standings: Sequence[RankStatus]) -> None:
    first = standings[0]
    for rank, one in enumerate(standings):
        if one.total_steps != first.total_steps:
            raise DistroMLError(
                f"Rank 0 calls run.steps({first.total_steps}) and rank {rank} run.steps({one.total_steps}); all need "
                "the same number."
            )
        if one.dataset != first.dataset:
            raise DistroMLError(
                f"Rank {rank} has another strategy or compression than rank 0; all must give distroml.elastic the same."
            )
        if one.model != first.model:
            raise DistroMLError(
                f"Rank {rank} has another model than rank 0, or other registered objects; all must give "
                "distroml.elastic the same."
            )


def read_fitting(path: Path, state: State) -> Snapshot:
    """Raises ``DistroMLError`` where the file is damaged or of another script."""
    snapshot = files.read(path)
    if not state.fits(snapshot):
        raise DistroMLError(
            f"{path} was saved with another model or other registered objects. Remove the file to start over, or name "
            "another one (save_to)."
        )
    return snapshot


def share(
    group: RankGroup,
    mine: Snapshot | None,
    source: int,
    behind: list[int],
    delivery: Delivery,
    *,
    senders: Sequence[int] = (),
) -> Snapshot:
    """Send the snapshot of ``source`` to the ranks ``behind``. Its large tensors come from all ``senders``, if there are any."""
    transfer = Transfer(group, source, behind, delivery, senders=senders)
    if group.rank in behind:
        arrived = transfer.receive()
        return Snapshot.of_blob(arrived.blob, arrived.step)
    assert mine is not None
    if behind and group.rank == source:
        striped = worth_striping(mine.shared, delivery.target, ("",)) if senders else []
        transfer.send(
            pack(
                mine.as_blob(), mine.step, device=delivery.device, is_on_host=True, striped=striped
            )
        )
    elif behind:
        transfer.attend(mine.as_blob)
    return mine
