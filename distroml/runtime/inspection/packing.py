"""Packs and unpacks the lists of ranks in stacks, whose size then hardly depends on the number of ranks. Pure.

A node packs the members of process groups, or the leader would get the square of the hosts. They stay packed until the API
shows them. The leader packs all lists for a glance and for an incident.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Final

import msgspec
from msgspec.structs import replace

from distroml.model import Cause
from distroml.model.jobs.evidence.rank_lists import count_of, packed, unpacked
from distroml.model.jobs.evidence.stacks import Holdup, Stacks, Standing

MAX_SHOWN_MEMBERS: Final = 500_000
"""The members of all standings' groups above which the API leaves the standings out."""
FEWEST_PLACES: Final = 2
"""The places that a verdict needs to compare two sides."""

_Change = Callable[[tuple[int, ...]], tuple[int, ...]]


def with_packed_groups(stacks: Stacks) -> Stacks:
    """Return stacks in which the members of process groups are packed."""
    return replace(stacks, standings=_with_groups(stacks, packed))


def with_plain_groups(stacks: Stacks) -> Stacks:
    """Return stacks that list each member of a process group, or that have no standings if these would be too many."""
    members = sum(count_of(group.ranks) for its in stacks.standings for group in its.groups)
    standings = _with_groups(stacks, unpacked) if members <= MAX_SHOWN_MEMBERS else ()
    return replace(stacks, standings=standings)


def packed_stacks(stacks: Stacks, holdup_bytes: int) -> Stacks:
    """Return stacks without standings, and with packed ranks.

    Ranks that follow no pattern stay long. The last places then count as "others", until the holdup fits ``holdup_bytes``.
    """
    stacks = _with_ranks(replace(stacks, standings=()), packed)
    holdup = stacks.holdup
    while holdup and len(holdup.places) > FEWEST_PLACES and len(msgspec.msgpack.encode(holdup)) > holdup_bytes:  # fmt: skip
        others = holdup.others + count_of(holdup.places[-1].standing.ranks)
        holdup = replace(holdup, places=holdup.places[:-1], others=others)
    return replace(stacks, holdup=holdup)


def unpacked_stacks(stacks: Stacks) -> Stacks:
    """Undo the packing of ``packed_stacks``."""
    return _with_ranks(stacks, unpacked)


def unpacked_cause(cause: Cause) -> Cause:
    """Return the cause of an incident with each rank listed, in its stacks and its clues."""
    if clues := cause.clues:
        echoes, others, alike = map(unpacked, (clues.echoes, clues.others, clues.alike))
        clues = replace(clues, echoes=echoes, others=others, alike=alike)
    return replace(cause, clues=clues, stacks=cause.stacks and unpacked_stacks(cause.stacks))


def _with_groups(stacks: Stacks, change: _Change) -> tuple[Standing, ...]:
    once = cache(change)  # many ranks share each group
    return tuple(
        replace(its, groups=tuple(replace(group, ranks=once(group.ranks)) for group in its.groups))
        if any(group.ranks for group in its.groups)
        else its
        for its in stacks.standings
    )


def _with_ranks(stacks: Stacks, change: _Change) -> Stacks:
    once = cache(change)  # most threads are alike on all ranks
    return replace(
        stacks,
        stacks=tuple(replace(stack, ranks=once(stack.ranks)) for stack in stacks.stacks),
        unanswered=tuple(replace(each, ranks=once(each.ranks)) for each in stacks.unanswered),
        holdup=stacks.holdup and _holdup_with(stacks.holdup, once),
    )


def _holdup_with(holdup: Holdup, change: _Change) -> Holdup:
    places = (
        replace(place, standing=replace(place.standing, ranks=change(place.standing.ranks)))
        for place in holdup.places
    )
    return replace(holdup, ranks=change(holdup.ranks), places=tuple(places))
