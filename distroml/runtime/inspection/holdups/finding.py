"""Follows who waits for whom to the ranks that wait for nobody.

A rank is blamed only if it is suspended, is awaited and waits for nobody, differs from a majority of its group, or has a
GPU that has not started the collective in which other GPUs wait.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from distroml.model.jobs.evidence.rank_lists import count_of, unpacked
from distroml.model.jobs.evidence.stacks import (
    MAIN_THREAD,
    Activity,
    Collective,
    GroupProgress,
    Holdup,
    HoldupKind,
    Place,
    ProcessState,
    Stacks,
    Standing,
)
from distroml.runtime.accelerators.health.device_errors import TIMED_OUT
from distroml.runtime.inspection.holdups.standings import standing_from
from distroml.runtime.inspection.probing import STOPPED

MAX_PLACES: Final = 5
MAX_LISTED_RANKS: Final = 16
"""The most ranks that a place lists as awaited, or as the members of a group."""
MAX_NAME_CHARS: Final = 80
WAITING: Final = (Activity.COLLECTIVE, Activity.MESSAGE, Activity.MEETING, Activity.MAY_WAIT)
_OF_EQUAL_SIZES: Final = re.compile(
    r"all_?reduce|broadcast|reduce|_(all_?gather|reduce_scatter)_base"
)
"""The collectives in which all ranks must pass tensors of the same dtype and number of elements."""
_SIZES: Final = re.compile(r"\[([\d, ]*)\]")

_Key = tuple[str, tuple[int, ...]]
"""A process group's name and packed members. Disjoint groups may have the same name."""


class _Wait(NamedTuple):
    """What a rank waits for."""

    awaited: frozenset[frozenset[int]] | None = None
    """The ranks that have yet to come, or None if they may be any.

    It has a set for each wait that lacks any. Ranks share these sets, while their unions could all differ.
    """
    collective: Collective | None = None
    group: tuple[int, ...] = ()
    """The packed members."""


def holdup_in(taken: Stacks, ranks: Collection[int]) -> Holdup:
    """Return who keeps whom waiting among ``ranks``, which are all of a generation."""
    scene = _Scene(_standings(taken, ranks))
    kind, guilty = scene.conclude()
    places = scene.places(guilty)
    free = (standing for rank, standing in scene.standings.items() if rank not in scene.waits)
    return Holdup(
        kind=kind,
        ranks=tuple(sorted(guilty)),
        places=tuple(map(scene.place_of, places[:MAX_PLACES])),
        others=sum(map(len, places[MAX_PLACES:])),
        is_computing=any(standing.state is ProcessState.RUNNING for standing in free),
    )


def all_wait(taken: Stacks, ranks: Collection[int]) -> bool:
    """Return whether all ``ranks`` wait for each other, so that no code that they may still run could end the wait."""
    scene = _Scene(_standings(taken, ranks))
    kind, standings = scene.conclude()[0], scene.standings.values()
    is_held = any(
        its.state in (ProcessState.STOPPED, ProcessState.FAILED)
        or its.activity is Activity.DEBUGGER
        for its in standings
    )
    if is_held or len(scene.waits) < len(ranks):
        return False
    if kind is HoldupKind.MISMATCH or scene.stuck_collectives():
        return True
    # Otherwise a pending collective proves nothing, since its rank may be on the way to the next.
    is_blocked = all(its.activity is Activity.COLLECTIVE for its in standings)
    return is_blocked and kind is HoldupKind.CIRCLE


def odd_first(taken: Stacks, holdup: Holdup) -> Stacks:
    """Return a report that begins with the main threads of the ranks at fault."""
    guilty = set(holdup.ranks)
    stacks = sorted(
        taken.stacks,
        key=lambda s: s.thread != MAIN_THREAD or s.in_child or guilty.isdisjoint(s.ranks),
    )
    return replace(taken, stacks=tuple(stacks))


def _standings(taken: Stacks, ranks: Collection[int]) -> dict[int, Standing]:
    """Return each rank's standing. That of an older node's rank is derived from its stack."""
    known = [
        Standing(ranks=silent.ranks, state=ProcessState.STOPPED)
        for silent in taken.unanswered
        if silent.reason == f"its process {STOPPED}"
    ]
    reported = {rank for standing in taken.standings for rank in standing.ranks}
    known += [
        standing_from(stack)
        for stack in taken.stacks
        if stack.thread == MAIN_THREAD and not stack.in_child and not reported >= {*stack.ranks}
    ]
    by_rank = {rank: standing for standing in (*known, *taken.standings) for rank in standing.ranks}
    return {rank: by_rank.get(rank, Standing(ranks=())) for rank in sorted(ranks)}


class _Scene:
    """The standings of all ranks, and the waits that follow from them."""

    def __init__(self, standings: Mapping[int, Standing]) -> None:
        self.standings = standings
        self._groups: dict[_Key, dict[int, GroupProgress]] = {}
        for rank, standing in standings.items():
            for group in standing.groups:
                self._groups.setdefault((group.name, group.ranks), {})[rank] = group
        self._missing: dict[tuple[_Key, int], frozenset[int]] = {}
        self._sides: list[int] = []
        """The ranks that have entered different collectives."""
        waits = {rank: self._wait_of(standing) for rank, standing in standings.items()}
        self.waits = {rank: wait for rank, wait in waits.items() if wait is not None}

    def conclude(self) -> tuple[HoldupKind, Collection[int]]:
        """Return the pattern of the waits, and the ranks at fault."""
        standings = self.standings
        stopped = [
            rank
            for rank, standing in standings.items()
            if standing.state is ProcessState.STOPPED and standing.loader is None
        ]
        if stopped:
            return HoldupKind.LATE, stopped
        if (odd := self._mismatch()) is not None:
            return HoldupKind.MISMATCH, odd
        unknown = [rank for rank in standings if self._is_unknown(rank)]
        free = {*standings} - {*self.waits, *unknown}
        if not self.waits:
            left = [rank for rank in free if standings[rank].state is not ProcessState.FINISHED]
            if len(left) == 1 and not unknown:
                return HoldupKind.LATE, left
            return HoldupKind.UNCLEAR if unknown else HoldupKind.NOBODY_WAITS, ()
        ending = {rank for rank in free if standings[rank].activity is Activity.ENDING}
        awaited = self._awaited(ending) & free
        raised = {rank for rank in ending if standings[rank].error}
        if late := awaited - (ending - raised):
            # A rank that holds the GIL cannot report its collectives, and may be waiting for its GPU.
            mute = {rank for rank in late if standings[rank].state is ProcessState.HOLDS_GIL}
            return HoldupKind.LATE, late - mute or late
        if awaited:  # the ranks that are the fewer have left too early, or have gone on too long
            fewer = min(awaited, self.waits.keys(), key=len)
            return HoldupKind.UNEVEN, () if len(awaited) == len(self.waits) else fewer
        if too_late := self._too_late():
            return HoldupKind.TOO_LATE, too_late
        if behind := self._behind():
            return HoldupKind.ARRIVED, behind
        return HoldupKind.UNCLEAR if unknown else self._deadlock(), ()

    def stuck_collectives(self) -> list[dict[int, GroupProgress]]:
        """Return the pending collectives that all members have entered, each as the progress of those still in it.

        One that no GPU has started is left out, since all of them may be busy with earlier kernels.
        """
        stuck = []
        for by_rank in self._groups.values():
            first = min(by_rank.values(), key=lambda group: group.completed)
            inside = {
                rank: its for rank, its in by_rank.items() if its.completed == first.completed
            }
            is_begun = any(its.has_started is not False for its in by_rank.values())
            is_pending = all(its.completed < its.entered for its in inside.values())
            if is_pending and is_begun and len(by_rank) == self._size_of(first.ranks):
                stuck.append(inside)
        return stuck

    def places(self, guilty: Collection[int]) -> list[list[int]]:
        """Group the ranks by where they stand: those at fault, those that do not wait, and then the rarest."""
        alike: dict[object, list[int]] = {}
        blamed, sides = set(guilty), set(self._sides)
        for rank, standing in self.standings.items():
            collective = self.waits.get(rank, _Wait()).collective
            what = collective and (collective.name, collective.tensors * (rank in sides))
            # A rank that waits may spin or sleep.
            state = standing.state if rank not in self.waits else self._has_failed(rank)
            key = (rank in blamed, standing.activity, state, standing.spot, standing.loader, what)
            alike.setdefault(key, []).append(rank)

        def oddness(ranks: list[int]) -> tuple[bool, bool, bool, int]:
            first = ranks[0]
            return first not in blamed, sides.isdisjoint(ranks), first in self.waits, len(ranks)

        return sorted(alike.values(), key=oddness)

    def _wait_of(self, standing: Standing) -> _Wait | None:
        has_failed = standing.state is ProcessState.FAILED
        pending = [(g, g.completed + 1) for g in standing.groups if g.completed < g.entered]
        if standing.activity is Activity.MESSAGE and not pending:
            return _Wait(frozenset({frozenset(standing.peers)}) if standing.peers else None)
        if standing.activity is Activity.MEETING:
            return _Wait(collective=Collective(name=standing.call))
        is_recorded = (
            standing.activity is not Activity.MAY_WAIT and "monitored" not in standing.call
        )
        if has_failed and is_recorded and standing.groups and not pending:
            pending = [(standing.groups[0], standing.groups[0].entered)]  # its failure retired it
        waits = [self._wait_in(group, number) for group, number in pending]
        if len(waits) > 1:  # a GPU may be stuck in any of them
            awaited = frozenset().union(*(wait.awaited or () for wait in waits))
            return next((wait for wait in waits if wait.awaited), waits[0])._replace(
                awaited=awaited
            )
        if waits:
            return waits[0]
        return _Wait() if has_failed or standing.activity in WAITING else None

    def _wait_in(self, group: GroupProgress, number: int) -> _Wait:
        key = group.name, group.ranks
        if (key, number) not in self._missing:
            come = {rank for rank, its in self._groups[key].items() if its.entered >= number}
            # A rank that has failed without a word was waiting too, and probably here.
            self._missing[key, number] = frozenset(
                rank
                for rank in unpacked(group.ranks) or self.standings
                if rank not in come and rank in self.standings and not self._is_lost(rank)
            )
        collective = next((entry for entry in group.recent if entry.number == number), None)
        missing = self._missing[key, number]
        return _Wait(frozenset({missing} if missing else ()), collective, group.ranks)

    def _awaited(self, ending: Collection[int]) -> set[int]:
        """Return the ranks that some rank waits for, or may wait for."""
        awaited = _awaited_by(self.waits.values())
        vague = [rank for rank, wait in self.waits.items() if wait.awaited is None]
        if not all(map(self._has_failed, vague)):
            return {*self.standings}
        # A rank that is ending may just have caught the error that the failed ones have raised.
        return awaited | ({*self.standings} - {*ending}) if vague else awaited

    def _mismatch(self) -> Collection[int] | None:
        """Return the ranks whose collective differs from the majority's, none without one, or None if all agree."""
        for (_, members), by_rank in self._groups.items():
            if not any(self._is_stuck_in(rank, group) for rank, group in by_rank.items()):
                continue
            for entered in _by_number(by_rank):
                sides: dict[object, list[int]] = {}
                for rank, collective in entered.items():
                    sides.setdefault(_signature(collective), []).append(rank)
                if len(sides) > 1:
                    self._sides = [*entered]
                    self.waits |= {
                        r: _Wait(frozenset(), its, members) for r, its in entered.items()
                    }
                    most = max(sides.values(), key=len)
                    is_majority = 2 * len(most) > self._size_of(members)
                    return {*entered} - {*most} if is_majority else ()
        return None

    def _too_late(self) -> list[int]:
        """Return the ranks that have entered a collective only when another one had timed out in it."""
        standings = self.standings
        expired = {
            (wait.collective, wait.group)
            for rank, wait in self.waits.items()
            if wait.collective and TIMED_OUT.search(standings[rank].error)
        }
        return [
            rank
            for rank, wait in self.waits.items()
            if standings[rank].failed_at_once and (wait.collective, wait.group) in expired
        ]

    def _behind(self) -> set[int]:
        """Return the ranks whose GPU keeps others waiting, and is itself in no collective or message."""
        awaited = {
            rank
            for inside in self.stuck_collectives()
            for rank, group in inside.items()
            if group.has_started is False
        }
        behind = {
            rank
            for rank in awaited
            if not (its := self.standings[rank]).peers
            and not any(group.has_started for group in its.groups)
        }
        return behind if 2 * len(behind) <= len(self.standings) else set()

    def _deadlock(self) -> HoldupKind:
        """Return the pattern of waits in which no rank is late."""
        waits, standings = self.waits, self.standings
        for rank, wait in waits.items():
            if wait.awaited == frozenset() or (wait.awaited and self._is_paired(rank)):
                return HoldupKind.ARRIVED
        if all(wait.awaited for wait in waits.values()):
            return HoldupKind.CIRCLE
        are_meeting = all(standing.activity is Activity.MEETING for standing in standings.values())
        return HoldupKind.ARRIVED if are_meeting else HoldupKind.UNCLEAR

    def _is_paired(self, rank: int) -> bool:
        """Return whether a rank's message is pending on both of its ends."""
        own = self.standings[rank]
        others = (self.standings[peer] for peer in own.peers if peer in self.standings)
        return any(rank in its.peers and (its.call != own.call or not own.call) for its in others)

    def _is_stuck_in(self, rank: int, group: GroupProgress) -> bool:
        is_last = group is self.standings[rank].groups[0]
        return group.completed < group.entered or (is_last and self._has_failed(rank))

    def _has_failed(self, rank: int) -> bool:
        return self.standings[rank].state is ProcessState.FAILED

    def _is_lost(self, rank: int) -> bool:
        return self._has_failed(rank) and self.standings[rank].activity is Activity.UNKNOWN

    def _is_unknown(self, rank: int) -> bool:
        return self.standings[rank].activity is Activity.UNKNOWN and rank not in self.waits

    def _size_of(self, members: tuple[int, ...]) -> int:
        return count_of(members) or len(self.standings)

    def place_of(self, ranks: Sequence[int]) -> Place:
        """Describe one of the groups that ``places`` returns."""
        standing = replace(self.standings[ranks[0]], ranks=tuple(ranks), groups=(), peers=())
        standing = replace(standing, call=standing.call[:MAX_NAME_CHARS])
        if len(ranks) > 1:
            standing = replace(standing, device="", gpu="")
        if self._is_unknown(ranks[0]):
            return Place(standing=standing)
        if ranks[0] not in self.waits:
            is_new = not self.standings[ranks[0]].groups
            awaiting = (wait for wait in self.waits.values() if _names(wait, ranks[0], is_new))
            wait = min(awaiting, key=lambda wait: self._size_of(wait.group), default=_Wait())
            return Place(
                standing=standing,
                missed=_clipped(wait.collective),
                group=_few(unpacked(wait.group)),
            )
        waits = {self.waits.get(rank, _Wait()) for rank in ranks}
        first = self.waits[ranks[0]]
        collective = first.collective
        if collective and any(wait.collective != collective for wait in waits):
            collective = Collective(name=collective.name)
        is_one_group = all(wait.group == first.group for wait in waits)
        return Place(
            standing=standing,
            collective=_clipped(collective),
            group=_few(unpacked(first.group)) if is_one_group else (),
            awaited=_few(_awaited_by(waits)),
        )


def _awaited_by(waits: Iterable[_Wait]) -> set[int]:
    return set[int]().union(*{some for wait in waits for some in wait.awaited or ()})


def _names(wait: _Wait, rank: int, is_new: bool) -> bool:
    """Return whether a wait is known to be for a rank. ``init_process_group`` awaits all that have no group yet."""
    if wait.awaited is None:
        return is_new and wait.collective is not None
    return any(rank in some for some in wait.awaited)


def _by_number(by_rank: Mapping[int, GroupProgress]) -> Iterator[dict[int, Collective]]:
    """Yield the collective of each rank of a group, for each recent sequence number in order."""
    entered: dict[int, dict[int, Collective]] = {}
    for rank, group in by_rank.items():
        for collective in group.recent:
            if collective.name != "coalesced":  # NCCL's batch of anything, also of messages
                entered.setdefault(collective.number, {})[rank] = collective
    return (entered[number] for number in sorted(entered))


def _signature(collective: Collective) -> tuple[str, str]:
    """Return what must be equal on all ranks. Shapes may differ, since only the elements travel."""
    if not _OF_EQUAL_SIZES.fullmatch(collective.name):
        return collective.name, ""
    return collective.name, _SIZES.sub(
        lambda sizes: str(math.prod(map(int, re.findall(r"\d{1,18}", sizes[1])))),
        collective.tensors[:MAX_NAME_CHARS],
    )


def _clipped(collective: Collective | None) -> Collective | None:
    if collective is None:
        return None
    name, tensors = collective.name[:MAX_NAME_CHARS], collective.tensors[:MAX_NAME_CHARS]
    return replace(collective, name=name, tensors=tensors)


def _few(ranks: Collection[int]) -> tuple[int, ...]:
    return tuple(sorted(ranks)) if len(ranks) <= MAX_LISTED_RANKS else ()
