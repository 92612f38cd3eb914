"""The free slots of some nodes, also domain by domain. Choices only read them; a pass of the scheduler keeps them up to date."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Set
from operator import attrgetter

from distroml.model.nodes.locations import Domain, Location, outermost_first
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from distroml.runtime.coordinator.scheduling.topology.versions import by_version


class Slots:
    """What is free on some nodes. These are in the order of their names, which so decide among equals."""

    def __init__(self, by_node: dict[str, int]) -> None:
        self.by_node = by_node
        self.total = sum(by_node.values())
        self._emptiest: dict[str, None] = {}

    def emptiest(self) -> Collection[str]:
        """The nodes that have the most, unless that is none. They are searched again only when each has lost a slot."""
        if not self._emptiest and self.total > 0:
            most = max(self.by_node.values())
            self._emptiest = {node: None for node, free in self.by_node.items() if free == most}
        return self._emptiest

    def lower(self, node: str, free: int) -> None:
        """A node that is full is left out."""
        self._emptiest.pop(node, None)
        if free > 0:
            self.total += free - self.by_node[node]
            self.by_node[node] = free
        else:
            self.total -= self.by_node.pop(node)


class FreeSlots:
    """What newcomers can have. Nodes are grouped once for each tier that is asked for, not once for each job."""

    def __init__(self, by_node: dict[str, int], hosts: dict[str, Host]) -> None:
        self.whole = Slots(by_node)
        self.hosts = hosts
        """Those of ``whole``, and others on which survivors may stay."""
        self._domains: dict[str, dict[Domain, Slots]] = {}
        self._of_nodes: list[dict[str, Slots]] = []
        """For each tier in ``_domains``, the domain of each node."""
        self._nodes_at: Counter[Location] = Counter()
        self._tiers: tuple[str, ...] = ()

    @classmethod
    def on(cls, hosts: Iterable[Host]) -> FreeSlots:
        """Without the hosts that are full."""
        usable = {one.node: one for one in sorted(hosts, key=attrgetter("node")) if one.free > 0}
        return cls({node: one.free for node, one in usable.items() if not one.closed}, usable)

    def by_domain(self, tier: str) -> Mapping[Domain, Slots]:
        """In the order in which they first occur."""
        if tier not in self._domains:
            free = self.whole.by_node
            parts: dict[Domain, dict[str, int]] = {}
            at = {
                one: parts.setdefault(one.domain(tier), {})
                for one in dict.fromkeys(self._locations())
            }
            for node in sorted(free):
                at[self.hosts[node].location][node] = free[node]
            domains = self._domains[tier] = {name: Slots(part) for name, part in parts.items()}
            self._of_nodes.append({node: one for one in domains.values() for node in one.by_node})
        return self._domains[tier]

    def location_of(self, domain: Slots) -> Location:
        """That of its first node."""
        return self.hosts[next(iter(domain.by_node))].location

    def tiers(self) -> tuple[str, ...]:
        """The outermost first. That can change only when the last node of a location is full."""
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
        """Less a slot for each of these nodes."""
        if not (nodes := [node for node in taken if node in self.whole.by_node]):
            return self
        by_node = dict(self.whole.by_node)
        for node in nodes:
            by_node[node] = max(0, by_node[node] - 1)
        return FreeSlots(by_node, self.hosts)

    def update(self, hosts: Mapping[str, Host], changed: Iterable[str]) -> None:
        """Take over the ``changed`` ones of ``hosts``, which have lost slots."""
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
                self._domains[tier] = {name: one for name, one in domains.items() if one.total}

    def _locations(self) -> list[Location]:
        return [self.hosts[node].location for node in self.whole.by_node]


def pools_of(hosts: Iterable[Host], groups: Sequence[Set[str]]) -> list[FreeSlots]:
    """The sets of nodes that a gang could run on, the preferred first: of one version, and in one of the ``groups``."""
    return [
        FreeSlots.on([host for host in alike if host.node in group])
        for alike in by_version(hosts).values()
        for group in reversed(groups)  # save the largest for jobs that need it
    ]


class Pools:
    """Finds ``pools_of`` the same nodes once in a pass. After that, a job costs only the nodes that others have taken since."""

    def __init__(self) -> None:
        self._taken: list[str] = []
        self._found: dict[tuple[frozenset[str], ...], tuple[list[FreeSlots], int]] = {}
        """Each with how many of ``_taken`` it knows."""

    def note_taken(self, nodes: Iterable[str]) -> None:
        self._taken += nodes

    def among(
        self, hosts: Mapping[str, Host], nodes: frozenset[str], groups: Sequence[frozenset[str]]
    ) -> list[FreeSlots]:
        """``hosts`` may differ from those of the last call only where slots were noted as taken."""
        key = (nodes, *groups)
        if key in self._found:
            pools, known = self._found[key]
            for pool in pools:
                pool.update(hosts, set(self._taken[known:]))
        else:
            pools = pools_of([host for node, host in hosts.items() if node in nodes], groups)
        self._found[key] = pools, len(self._taken)
        return pools
