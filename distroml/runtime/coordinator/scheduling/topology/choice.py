"""The domains and nodes to which the newcomers of a job go, packed or spread. Pure; used by ``placement``."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence, Set
from operator import itemgetter
from typing import TypeVar

from msgspec import Struct

from distroml.model.nodes.locations import TIERS, Domain, Location
from distroml.runtime.coordinator.scheduling.topology.free_slots import FreeSlots, Slots
from distroml.runtime.coordinator.scheduling.topology.wishes import Wish

Share = tuple[Slots, int]
"""Nodes, and the newcomers that they take between them."""
_Taker = TypeVar("_Taker", str, Domain)


class _Cell(Struct, frozen=True):
    """A domain of the tier that a job is packed by."""

    path: tuple[str, ...]
    """Its name after those of the domains around it."""
    slots: Mapping[str, int]
    free: int


def shares_of(
    wish: Wish | None,
    wanted: int,
    free: FreeSlots,
    ranks: Sequence[Location],
    spares: Sequence[Location] = (),
    unit: int = 1,
) -> list[Share]:
    """Where ``wanted`` newcomers go; the arguments are those of ``packed`` and ``spread``. ``free`` is in one of the ``parts``."""
    if wish is None or not wanted:
        return [(free.whole, wanted)]
    if wish.pack and not wish.required:
        free = FreeSlots(packed(wish.pack, wanted, free, ranks, spares), free.hosts)
    if not wish.spread:
        return [(Slots(dict(sorted(free.whole.by_node.items()))), wanted)]
    return spread(wish, wanted, free, ranks, spares, unit)


def packed(
    tier: str,
    wanted: int,
    free: FreeSlots,
    ranks: Sequence[Location],
    spares: Sequence[Location] = (),
) -> dict[str, int]:
    """The nodes of the fewest domains that hold ``wanted`` newcomers; there must be enough.

    First come the domains of the job's ``ranks``, then those of its ``spares``, then the nearest. A job that has none takes
    the fullest domain that holds it, which leaves whole ones for larger jobs. Nodes without the label come last.
    """
    tiers = free.tiers()
    inward, length = itemgetter(*map(TIERS.index, tiers)), tiers.index(tier) + 1
    cells = {
        domain: _Cell(inward(free.location_of(some))[:length], some.by_node, some.total)
        for domain, some in free.by_domain(tier).items()
    }
    unlabelled = [cells.pop(domain) for domain in sorted([one for one in cells if not one[1]])]
    chosen = []
    for own in (ranks, spares):
        for domain, _ in Counter(one.domain(tier) for one in own).most_common():
            if wanted > 0 and domain in cells:
                chosen.append(cells.pop(domain))
                wanted -= chosen[-1].free
    others = [cell for cell in cells.values() if cell.free > 0]
    if wanted > sum([cell.free for cell in others]):
        chosen += others + unlabelled
    elif wanted > 0:
        near = {inward(one)[:depth] for one in set(ranks) for depth in range(1, length)}
        chosen += _fewest(others if near else _smallest_holding(others, wanted), wanted, near, 1)
    return {node: count for cell in chosen for node, count in cell.slots.items()}


def _groups(cells: Sequence[_Cell], depth: int) -> list[tuple[int, tuple[str, ...], list[_Cell]]]:
    """The domains around them at a depth, each with its free slots and its path."""
    if depth == len(cells[0].path):
        return [(cell.free, cell.path, [cell]) for cell in cells]
    found: defaultdict[tuple[str, ...], list[_Cell]] = defaultdict(list)
    for cell in cells:
        found[cell.path[:depth]].append(cell)
    return [(sum([one.free for one in some]), path, some) for path, some in found.items()]


def _smallest_holding(cells: list[_Cell], wanted: int) -> list[_Cell]:
    """The fullest domain that holds all, of the innermost tier that has one."""
    for depth in range(len(cells[0].path), 0, -1):
        if holding := [one for one in _groups(cells, depth) if one[0] >= wanted]:
            return min(holding)[2]
    return cells


def _fewest(cells: list[_Cell], wanted: int, near: Set[tuple[str, ...]], depth: int) -> list[_Cell]:
    """From the outside in: the domains that are ``near``, then the emptiest, and for the rest the fullest that holds it."""
    if len(cells) == 1:
        return cells
    left = sorted(_groups(cells, depth), key=lambda one: (one[1] not in near, -one[0], one[1]))
    chosen: list[_Cell] = []
    for at, (free, path, some) in enumerate(left):
        if free >= wanted:
            alike = (one for one in left[at:] if (one[1] in near) == (path in near))
            last = min(one for one in alike if one[0] >= wanted)
            return chosen + _fewest(last[2], wanted, near, depth + 1)
        chosen += some
        wanted -= free
    return chosen


def spread(
    wish: Wish,
    wanted: int,
    free: FreeSlots,
    ranks: Sequence[Location],
    spares: Sequence[Location] = (),
    unit: int = 1,
) -> list[Share]:
    """Each newcomer goes to the domain with the fewest ranks, then to the emptiest; there must be ``room``.

    Before that it takes the place of a spare, unless that gives a domain more than half.

    Args:
        unit: the newcomers of a job without ranks and spares go together in groups of this size, of which ``wanted`` and
            ``free`` are multiples.
    """
    domains = free.by_domain(wish.spread)
    left = {domain: some.total // unit for domain, some in domains.items()}
    has = Counter([one.domain(wish.spread) for one in ranks])
    most = left | {domain: left[domain] + has[domain] for domain in has if domain in left}
    dealt: list[Domain] = []
    for domain in (one.domain(wish.spread) for one in spares):
        if len(dealt) < wanted and has[domain] < min(most.get(domain, 0), wish.half):
            has[domain] += 1
            dealt.append(domain)
    line = sorted(sorted(left), key=left.__getitem__, reverse=True)
    counts = Counter(dealt + in_rounds(wanted // unit - len(dealt), line, most, has))
    return [(some, counts[domain] * unit) for domain, some in domains.items() if domain in counts]


def in_rounds(
    wanted: int, line: list[_Taker], most: Mapping[_Taker, int], has: Mapping[_Taker, int]
) -> list[_Taker]:
    """Who takes each of ``wanted``: the first in ``line`` of those that have the fewest, and less than their ``most``."""
    dealt: list[_Taker] = []
    level = 0
    while len(dealt) < wanted and (line := [one for one in line if most[one] > level]):
        dealt += [one for one in line if has.get(one, 0) <= level] if has else line
        level += 1
    return dealt[:wanted]
