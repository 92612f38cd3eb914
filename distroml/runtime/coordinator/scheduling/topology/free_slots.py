"""Indexes of free slots by node and domain, which placement reads and the scheduler updates."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Set
from operator import attrgetter

from distroml.model.nodes.locations import Domain, Location, outermost_first
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from distroml.runtime.coordinator.scheduling.topology.versions import by_version


class Slots:
    """The free slot counts of a set of nodes, sorted by name so that names break ties."""

    def __init__(self, by_node: dict[str, int]) -> None:
        self.by_node = by_node
        self.total = sum(by_node.values())
        self._emptiest: dict[str, None] = {}

    def emptiest(self) -> Collection[str]:
        """Return the nodes with the most free slots, cached until each of them has lost a slot."""
        if not self._emptiest and self.total > 0:
            most = max(self.by_node.values())
            self._emptiest = {node: None for node, free in self.by_node.items() if free == most}
        return self._emptiest

    def lower(self, node: str, free: int) -> None:
        """Reduce a node's free slots to ``free``, removing the node if it is full."""
        self._emptiest.pop(node, None)
        if free > 0:
            self.total += free - self.by_node[node]
            self.by_node[node] = free
        else:
            self.total -= self.by_node.pop(node)


class FreeSlots:
    """The slots available to new ranks, with a cached grouping by domain for each tier."""

    def __init__(self, by_node: dict[str, int], hosts: dict[str, Host]) -> None:
        self.whole = Slots(by_node)
        self.hosts = hosts
        """The hosts in ``whole``, plus others on which only survivors may stay."""
        self._domains: dict[str, dict[Domain, Slots]] = {}
        self._of_nodes: list[dict[str, Slots]] = []
        """One mapping from node to domain for each tier in ``_domains``."""
        self._nodes_at: Counter[Location] = Counter()
        self._tiers: tuple[str, ...] = ()

    @classmethod
    def on(cls, hosts: Iterable[Host]) -> FreeSlots:
        """Build the index from ``hosts``, omitting full ones."""
        usable = {
            host.node: host for host in sorted(hosts, key=attrgetter("node")) if host.free > 0
        }
        return cls({node: host.free for node, host in usable.items() if not host.closed}, usable)

    def by_domain(self, tier: str) -> Mapping[Domain, Slots]:
        """Return the free slots grouped by the domains of ``tier``, in order of first occurrence."""
        if tier not in self._domains:
            free = self.whole.by_node
            parts: dict[Domain, dict[str, int]] = {}
            by_location = {
                location: parts.setdefault(location.domain(tier), {})
                for location in dict.fromkeys(self._locations())
            }
            for node in sorted(free):
                by_location[self.hosts[node].location][node] = free[node]
            domains = self._domains[tier] = {name: Slots(part) for name, part in parts.items()}
            self._of_nodes.append(
                {node: slots for slots in domains.values() for node in slots.by_node}
            )
        return self._domains[tier]

    def location_of(self, domain: Slots) -> Location:
        """Return the location of a domain's first node."""
        return self.hosts[next(iter(domain.by_node))].location

    def tiers(self) -> tuple[str, ...]:
        """Return the topology tiers, outermost first, cached until some location has no free node left."""
        if not self._nodes_at or 0 in self._nodes_at.values():
            self._nodes_at = +self._nodes_at or Counter(self._locations())
            self._tiers = outermost_first(self._nodes_at)
        return self._tiers

    def where(self, holds: Callable[[Host], bool]) -> FreeSlots:
        by_node = {
            node: count for node, count in self.whole.by_node.items() if holds(self.hosts[node])
        }
        return FreeSlots(by_node, self.hosts) if len(by_node) < len(self.whole.by_node) else self

    def beside(self, taken: Iterable[str]) -> FreeSlots:
        """Return the free slots with one subtracted for each entry of ``taken``."""
        if not (nodes := [node for node in taken if node in self.whole.by_node]):
            return self
        by_node = dict(self.whole.by_node)
        for node in nodes:
            by_node[node] = max(0, by_node[node] - 1)
        return FreeSlots(by_node, self.hosts)

    def update(self, hosts: Mapping[str, Host], changed: Iterable[str]) -> None:
        """Update the index in place from ``hosts`` for the ``changed`` nodes, which have lost slots."""
        for node in changed:
            if node not in self.hosts:
                continue
            host = self.hosts[node] = hosts[node]
            if not host.closed:
                self.whole.lower(node, host.free)
                for of_node in self._of_nodes:
                    of_node[node].lower(node, host.free)
            if host.free <= 0:
                del self.hosts[node]
                if self._nodes_at and not host.closed:
                    self._nodes_at[host.location] -= 1
        for tier, domains in self._domains.items():
            if not all(map(attrgetter("total"), domains.values())):
                self._domains[tier] = {
                    name: slots for name, slots in domains.items() if slots.total
                }

    def _locations(self) -> list[Location]:
        return [self.hosts[node].location for node in self.whole.by_node]


def pools_of(hosts: Iterable[Host], groups: Sequence[Set[str]]) -> list[FreeSlots]:
    """Split hosts by worker version and reachable group into candidate pools, in order of preference."""
    return [
        FreeSlots.on([host for host in same_version if host.node in group])
        for same_version in by_version(hosts).values()
        for group in reversed(groups)  # save the largest for jobs that need it
    ]


class Pools:
    """A cache of ``pools_of`` for one scheduling pass, updated incrementally as slots are taken."""

    def __init__(self) -> None:
        self._taken: list[str] = []
        self._found: dict[tuple[frozenset[str], ...], tuple[list[FreeSlots], int]] = {}
        """The cached pools, each with the number of ``_taken`` entries already applied to them."""

    def note_taken(self, nodes: Iterable[str]) -> None:
        self._taken += nodes

    def among(
        self, hosts: Mapping[str, Host], nodes: frozenset[str], groups: Sequence[frozenset[str]]
    ) -> list[FreeSlots]:
        """Return the up-to-date candidate pools among ``nodes``.

        ``hosts`` may differ from the last call only on nodes passed to ``note_taken``.
        """
        key = (nodes, *groups)
        if key in self._found:
            pools, known = self._found[key]
            for pool in pools:
                pool.update(hosts, set(self._taken[known:]))
        else:
            pools = pools_of([host for node, host in hosts.items() if node in nodes], groups)
        self._found[key] = pools, len(self._taken)
        return pools
