"""Choice of the domains (zones, racks or switches) and nodes for a job's new ranks. Pure."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence, Set
from operator import itemgetter
from typing import TypeVar

from msgspec import Struct

from distroml.model.nodes.locations import TIERS, Domain, Location
from distroml.runtime.coordinator.scheduling.topology.free_slots import FreeSlots, Slots
from distroml.runtime.coordinator.scheduling.topology.wishes import TopologyRequest

Share = tuple[Slots, int]
"""A set of nodes and the number of new ranks to place on them."""
_Taker = TypeVar("_Taker", str, Domain)


class _Cell(Struct, frozen=True):
    """The free slots of one zone, rack or switch, whichever the job is packed by."""

    path: tuple[str, ...]
    """The names of the enclosing domains, outermost first, followed by this domain's name."""
    slots: Mapping[str, int]
    free: int


def shares_of(
    wish: TopologyRequest | None,
    wanted: int,
    free: FreeSlots,
    ranks: Sequence[Location],
    spares: Sequence[Location] = (),
    unit: int = 1,
) -> list[Share]:
    """Divide ``wanted`` new ranks among sets of nodes according to the job's topology preference.

    If the job must stay within one domain, ``free`` must already be limited to it. See ``packed`` and ``spread`` for
    the arguments.
    """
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
    """Return the free slots, by node, of the fewest domains that fit ``wanted``; enough must be free.

    First come the domains of the job's ``ranks``, then those of its ``spares``, then the nearest. A job that has none takes
    the fullest domain that holds it, which leaves whole ones for larger jobs. Nodes without the label come last.
    """
    tiers = free.tiers()
    inward, length = itemgetter(*map(TIERS.index, tiers)), tiers.index(tier) + 1
    cells = {
        domain: _Cell(inward(free.location_of(slots))[:length], slots.by_node, slots.total)
        for domain, slots in free.by_domain(tier).items()
    }
    unlabelled = [
        cells.pop(domain) for domain in sorted([domain for domain in cells if not domain[1]])
    ]
    chosen = []
    for own in (ranks, spares):
        for domain, _ in Counter(location.domain(tier) for location in own).most_common():
            if wanted > 0 and domain in cells:
                chosen.append(cells.pop(domain))
                wanted -= chosen[-1].free
    others = [cell for cell in cells.values() if cell.free > 0]
    if wanted > sum([cell.free for cell in others]):
        chosen += others + unlabelled
    elif wanted > 0:
        near = {inward(location)[:depth] for location in set(ranks) for depth in range(1, length)}
        chosen += _fewest(others if near else _smallest_holding(others, wanted), wanted, near, 1)
    return {node: count for cell in chosen for node, count in cell.slots.items()}


def _groups(cells: Sequence[_Cell], depth: int) -> list[tuple[int, tuple[str, ...], list[_Cell]]]:
    """Group the domains ``cells`` by their enclosing domain at ``depth``, as (free slots, path, cells)."""
    if depth == len(cells[0].path):
        return [(cell.free, cell.path, [cell]) for cell in cells]
    by_path: defaultdict[tuple[str, ...], list[_Cell]] = defaultdict(list)
    for cell in cells:
        by_path[cell.path[:depth]].append(cell)
    return [(sum([cell.free for cell in some]), path, some) for path, some in by_path.items()]


def _smallest_holding(cells: list[_Cell], wanted: int) -> list[_Cell]:
    """Return the cells of the fullest domain that fits ``wanted``, at the innermost possible tier."""
    for depth in range(len(cells[0].path), 0, -1):
        if holding := [group for group in _groups(cells, depth) if group[0] >= wanted]:
            return min(holding)[2]
    return cells


def _fewest(cells: list[_Cell], wanted: int, near: Set[tuple[str, ...]], depth: int) -> list[_Cell]:
    """Choose a few of the domains ``cells`` that fit ``wanted`` ranks, from the outermost tier inward.

    Domains in ``near`` come first, then the emptiest; the remainder goes to the fullest domain that fits it.
    """
    if len(cells) == 1:
        return cells
    left = sorted(
        _groups(cells, depth), key=lambda group: (group[1] not in near, -group[0], group[1])
    )
    chosen: list[_Cell] = []
    for index, (free, path, group_cells) in enumerate(left):
        if free >= wanted:
            alike = (group for group in left[index:] if (group[1] in near) == (path in near))
            last = min(group for group in alike if group[0] >= wanted)
            return chosen + _fewest(last[2], wanted, near, depth + 1)
        chosen += group_cells
        wanted -= free
    return chosen


def spread(
    wish: TopologyRequest,
    wanted: int,
    free: FreeSlots,
    ranks: Sequence[Location],
    spares: Sequence[Location] = (),
    unit: int = 1,
) -> list[Share]:
    """Spread ``wanted`` new ranks over domains, each to the one with fewest ranks, then the emptiest.

    Spares' domains are used first, unless a domain would get more than half. There must be enough room.

    Args:
        unit: for a job without ranks or spares, the size of the groups that stay together.
            ``wanted`` and ``free`` must be multiples of it.
    """
    domains = free.by_domain(wish.spread)
    left = {domain: slots.total // unit for domain, slots in domains.items()}
    rank_counts = Counter([location.domain(wish.spread) for location in ranks])
    most = left | {
        domain: left[domain] + rank_counts[domain] for domain in rank_counts if domain in left
    }
    dealt: list[Domain] = []
    for domain in (location.domain(wish.spread) for location in spares):
        if len(dealt) < wanted and rank_counts[domain] < min(most.get(domain, 0), wish.half):
            rank_counts[domain] += 1
            dealt.append(domain)
    emptiest_first = sorted(sorted(left), key=left.__getitem__, reverse=True)
    counts = Counter(
        dealt + in_rounds(wanted // unit - len(dealt), emptiest_first, most, rank_counts)
    )
    return [(slots, counts[domain] * unit) for domain, slots in domains.items() if domain in counts]


def in_rounds(
    wanted: int, line: list[_Taker], most: Mapping[_Taker, int], has: Mapping[_Taker, int]
) -> list[_Taker]:
    """Distribute ``wanted`` items evenly, and return the recipient of each.

    Args:
        line: the recipients. Each item goes to the first of those that have the fewest.
        most: the limit on each recipient's total.
        has: the number of items that each recipient already has.
    """
    dealt: list[_Taker] = []
    level = 0
    while len(dealt) < wanted and (line := [taker for taker in line if most[taker] > level]):
        dealt += [taker for taker in line if has.get(taker, 0) <= level] if has else line
        level += 1
    return dealt[:wanted]
