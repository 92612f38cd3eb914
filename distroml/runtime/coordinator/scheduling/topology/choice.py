"""The domains to which the newcomers of a job go that asks to be packed or spread. Pure; used by ``placement``."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Mapping, Sequence, Set
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from distroml.model.nodes.locations import Location, outermost_first
from distroml.runtime.coordinator.scheduling.topology.wishes import Wish, by_domain

if TYPE_CHECKING:
    from distroml.runtime.coordinator.scheduling.placement import Host


class Share(NamedTuple):
    """Nodes, and the newcomers that they take between them."""

    hosts: Sequence[Host]
    newcomers: int


class _Cell(NamedTuple):
    """A domain of the tier that a job is packed by."""

    path: tuple[str, ...]
    """Its name after those of the domains around it."""
    hosts: list[Host]
    free: int


def shares_of(
    wish: Wish,
    wanted: int,
    hosts: Sequence[Host],
    free: Mapping[str, int],
    ranks: Sequence[Location],
    spares: Sequence[Location] = (),
    unit: int = 1,
) -> list[Share]:
    """Where ``wanted`` newcomers go; the arguments are those of ``packed`` and ``spread``. ``hosts`` are in one of the ``parts``."""
    if wish.pack and not wish.required:
        hosts = packed(wish.pack, wanted, hosts, free, ranks, spares)
    if not wish.spread:
        return [Share(hosts, wanted)]
    if unit > 1:
        hosts = [replace(host, free=free[host.node]) for host in hosts]
    return spread(wish, wanted, hosts, free, ranks, spares, unit)


def packed(
    tier: str,
    wanted: int,
    hosts: Sequence[Host],
    free: Mapping[str, int],
    ranks: Sequence[Location],
    spares: Sequence[Location] = (),
) -> list[Host]:
    """The nodes of the fewest domains that hold ``wanted`` newcomers; there must be enough.

    First come the domains of the job's ``ranks``, then those of its ``spares``, then the nearest. A job that has none takes
    the fullest domain that holds it, which leaves whole ones for larger jobs. Nodes without the label come last.
    """
    tiers = outermost_first({host.location for host in hosts})
    tiers = tiers[: tiers.index(tier) + 1]

    def path_of(location: Location) -> tuple[str, ...]:
        return tuple([getattr(location, one) for one in tiers])

    cells = {
        domain: _Cell(path_of(some[0].location), some, sum([free[one.node] for one in some]))
        for domain, some in by_domain(hosts, tier).items()
    }
    unlabelled = [cells.pop(domain) for domain in sorted(cells) if not domain[1]]
    chosen = []
    for own in (ranks, spares):
        for domain, _ in Counter(one.domain(tier) for one in own).most_common():
            if wanted > 0 and domain in cells:
                chosen.append(cells.pop(domain))
                wanted -= chosen[-1].free
    others = [cell for cell in cells.values() if cell.free > 0]
    if wanted > sum(cell.free for cell in others):
        chosen += others + unlabelled
    elif wanted > 0:
        near = {path_of(one)[:depth] for one in set(ranks) for depth in range(1, len(tiers))}
        chosen += _fewest(others if near else _smallest_holding(others, wanted), wanted, near, 1)
    return [host for cell in chosen for host in cell.hosts]


def _groups(cells: Sequence[_Cell], depth: int) -> list[tuple[int, tuple[str, ...], list[_Cell]]]:
    """The domains around them at a depth, each with its free slots and its path."""
    found: dict[tuple[str, ...], list[_Cell]] = {}
    for cell in cells:
        found.setdefault(cell.path[:depth], []).append(cell)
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
    hosts: Sequence[Host],
    free: Mapping[str, int],
    ranks: Sequence[Location],
    spares: Sequence[Location] = (),
    unit: int = 1,
) -> list[Share]:
    """Each newcomer goes to the domain with the fewest ranks, then to the emptiest; there must be ``room``.

    Before that it takes the place of a spare, unless that gives a domain more than half.

    Args:
        unit: newcomers go together in groups of this size, of which ``wanted`` and ``free`` are multiples.
    """
    domains = by_domain(hosts, wish.spread)
    left = {domain: sum([free[one.node] for one in some]) for domain, some in domains.items()}
    has = dict.fromkeys(domains, 0) | Counter(one.domain(wish.spread) for one in ranks)
    dealt = dict.fromkeys(domains, 0)
    for domain in (one.domain(wish.spread) for one in spares):
        if wanted and domain in left and dealt[domain] < min(left[domain], wish.half - has[domain]):
            dealt[domain] += 1
            wanted -= 1
    line = [(has[one] + dealt[one], -free, one) for one, free in left.items() if free > dealt[one]]
    heapq.heapify(line)
    for _ in range(wanted // unit):
        count, order, domain = line[0]
        dealt[domain] += unit
        if dealt[domain] < left[domain]:
            heapq.heapreplace(line, (count + unit, order, domain))
        else:
            heapq.heappop(line)
    return [Share(domains[domain], count) for domain, count in dealt.items() if count]
