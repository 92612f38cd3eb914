"""A job's topology constraints, and how many ranks fit under them. Pure."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence

from msgspec import Struct

from distroml.model.nodes.locations import Domain, Location
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from distroml.spec import JobSpec


class TopologyRequest(Struct, frozen=True, kw_only=True):
    """A job's preference or requirement to pack or spread its ranks, from ``topology`` in its spec."""

    pack: str = ""
    spread: str = ""
    required: bool = False
    half: int
    """Half the job's full size, rounded up, which is the per-domain limit when spreading.

    It does not shrink with the job, so that the job can continue when one of two domains is lost.
    """

    @property
    def within(self) -> str:
        """The tier (zone, rack or switch) in which all ranks and spares must share one domain; empty if none."""
        return self.pack if self.required else ""

    @property
    def capped(self) -> str:
        """The tier (zone, rack or switch) in which no domain may have more than ``half`` ranks; empty if none."""
        return self.spread if self.required else ""


def topology_request_of(spec: JobSpec) -> TopologyRequest | None:
    topology = spec.topology
    if topology.pack is None and topology.spread is None:
        return None
    return TopologyRequest(
        pack=topology.pack or "",
        spread=topology.spread or "",
        required=topology.required,
        half=(spec.resources.workers + 1) // 2,
    )


def by_domain(hosts: Iterable[Host], tier: str) -> dict[Domain, list[Host]]:
    # Group by location first, to avoid a ``domain`` call for each of a thousand hosts.
    by_location: defaultdict[Location, list[Host]] = defaultdict(list)
    for host in hosts:
        by_location[host.location].append(host)
    domains: dict[Domain, list[Host]] = {}
    for location, group in by_location.items():
        domains.setdefault(location.domain(tier), []).extend(group)
    return domains


def parts(wish: TopologyRequest | None, hosts: Iterable[Host]) -> list[list[Host]]:
    """Split hosts by domain if the job must stay within one; otherwise return them as a single set."""
    return list(by_domain(hosts, wish.within).values()) if wish and wish.within else [list(hosts)]


def room(
    wish: TopologyRequest | None,
    slots: Iterable[tuple[Location, int]],
    ranks: Iterable[Location] = (),
) -> int:
    """Return how many of ``slots`` a job can add to its ``ranks`` within its per-domain limit.

    The slots must all belong to one of the sets that ``parts`` returns.
    """
    if wish is None or not wish.capped:
        return sum(max(0, count) for _, count in slots)
    free: Counter[Domain] = Counter()
    for location, count in slots:
        free[location.domain(wish.capped)] += max(0, count)
    rank_counts = Counter(location.domain(wish.capped) for location in ranks)
    return sum(
        max(0, min(count, wish.half - rank_counts[domain])) for domain, count in free.items()
    )


def free_room(
    wish: TopologyRequest | None, hosts: Iterable[Host], ranks: Iterable[Location] = ()
) -> int:
    """Return how many new ranks fit in the open hosts' free slots, within the per-domain limit."""
    return room(wish, ((host.location, host.free) for host in hosts if not host.closed), ranks)


def most_ranks(wish: TopologyRequest | None, hosts: Iterable[Host]) -> int:
    """Return the size of the largest gang that fits in the free slots under ``wish``."""
    return max((free_room(wish, part) for part in parts(wish, hosts)), default=0)


def outside(
    wish: TopologyRequest | None, hosts: Iterable[Host], ranks: Sequence[Location]
) -> set[str]:
    """Return the nodes outside the domain that a job must stay within.

    If labels have changed, the domain with the most ranks counts.
    """
    if wish is None or not wish.within or not ranks:
        return set()
    ((own, _),) = Counter(location.domain(wish.within) for location in ranks).most_common(1)
    return {host.node for host in hosts if host.location.domain(wish.within) != own}
