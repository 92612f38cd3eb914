"""Decides how ranks that have just met go on. All of them come to the same plan."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from msgspec import Struct

from distroml.runtime.script.in_place.collectives.journal import OPENING, Section

TOO_EARLY = "a rank was lost before the first step"
CHANGED = "the script has just changed weights outside of its optimizer's step for the first time, so no rank has a copy"
FORMAT = 4
"""Of snapshots and notes. A version that is installed over a running node starts new processes among older survivors."""


class Standing(Struct, frozen=True, kw_only=True):
    """What a rank has."""

    is_new: bool
    """Its script has yet to be told where to resume."""
    top: int = OPENING
    """The last that its script has passed, or the one at which it is to resume."""
    kept_from: int = OPENING
    snapshots: tuple[int, ...] = ()
    """The tops of those that it can send."""
    noted: tuple[int, ...] = ()
    """The tops for which it has the notes of all ranks."""
    trained: int | None = None
    """The last top after which it has a complete exchange of gradients; None if there never was one."""
    results: tuple[tuple[Section, int], ...] = ()
    """How many it has of each section."""
    obstacle: str = ""
    """Why it cannot go on in place."""
    format: int = 1
    has_changed: bool = False
    """Whether it cannot send a snapshot since the script has changed its tensors."""


class Restart(NamedTuple):
    reason: str


class Delivery(NamedTuple):
    """Kept results that one rank sends to others."""

    source: int
    targets: list[int]
    sections: list[Section]


class Resume(NamedTuple):
    """The ``newcomers`` get the snapshot of ``top`` from ``source``."""

    top: int
    source: int
    newcomers: list[int]
    deliveries: list[Delivery]
    helpers: list[int]
    """The other ranks that have that snapshot."""


def plan(standings: Sequence[Standing]) -> Resume | Restart | None:
    """None: all are new, and start at the top of the script."""
    if obstacle := max(one.obstacle for one in standings):
        return Restart(obstacle)
    if all(one.is_new for one in standings):
        return None
    floor = max(one.kept_from for one in standings)
    noted = {top for one in standings for top in one.noted}
    tops = sorted({top for one in standings for top in one.snapshots if top >= floor} & noted)
    changed = CHANGED if any(standing.has_changed for standing in standings) else ""
    if not tops and floor == OPENING:
        return Restart(changed or TOO_EARLY)
    if not tops or any(not one.is_new and one.top < floor for one in standings):
        return Restart(changed or "no rank has a complete snapshot with all results since")
    # Only by repeating an exchange of gradients can a newcomer show that it computes what the lost rank did.
    if trained := [one.trained for one in standings if one.trained is not None]:
        tops = [one for one in tops if one <= max(trained)]
        if not tops:
            return Restart(
                changed
                or "no kept exchange of gradients could show that a new process computes the same"
            )
    top = tops[-1] if trained else tops[0]
    holders = [rank for rank, one in enumerate(standings) if top in one.snapshots]
    source = max(holders, key=lambda rank: standings[rank].top)
    newcomers = [rank for rank, one in enumerate(standings) if one.is_new]
    helpers = [rank for rank in holders if rank != source]
    return Resume(top, source, newcomers, _deliveries(standings, top), helpers)


def _deliveries(standings: Sequence[Standing], top: int) -> list[Delivery]:
    counts = [dict(one.results) for one in standings]
    first = min([top, *(one.top for one in standings if not one.is_new)])
    found: dict[tuple[int, tuple[int, ...]], list[Section]] = {}
    for section in sorted({one for each in counts for one in each}):
        if OPENING < section[1] < first:
            continue
        held = [each.get(section, 0) for each in counts]
        if targets := tuple(rank for rank, count in enumerate(held) if count < max(held)):
            found.setdefault((held.index(max(held)), targets), []).append(section)
    return [Delivery(source, [*targets], each) for (source, targets), each in found.items()]
