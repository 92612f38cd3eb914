"""Where a node stands, by its labels: in which zone and rack, and behind which switch. Pure.

Names of racks and switches count within their zone. A switch may connect several racks, or a rack have several switches.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

KUBERNETES_ZONE: Final = "topology.kubernetes.io/zone"

Domain = tuple[str, str]
"""The nodes that fail together at one tier: their zone, and the name that they share."""


class Location(NamedTuple):
    """A name is empty where the node lacks the label. Such nodes count as one more domain."""

    zone: str = ""
    rack: str = ""
    switch: str = ""

    def domain(self, tier: str) -> Domain:
        return self.zone, getattr(self, tier)


TIERS: Final = Location._fields
PLURALS: Final = {"zone": "zones", "rack": "racks", "switch": "switches"}
NOWHERE: Final = Location()


def location_of(labels: Mapping[str, str]) -> Location:
    if not labels:
        return NOWHERE
    zone = labels.get("zone") or labels.get(KUBERNETES_ZONE, "")
    return Location(zone, labels.get("rack", ""), labels.get("switch", ""))


def by_rank(locations: Mapping[str, Location], nodes: Iterable[str]) -> tuple[Location, ...]:
    """The location of each of ``nodes``; empty where there are no ``locations``."""
    return tuple(locations.get(node, NOWHERE) for node in nodes) if locations else ()


def domains_of(locations: Iterable[Location], tier: str) -> set[Domain]:
    at = TIERS.index(tier)
    return {(one.zone, one[at]) for one in locations}


def outermost_first(locations: Iterable[Location]) -> tuple[str, ...]:
    """The tiers, from the one with the largest domains to the one with the smallest."""
    distinct = set(locations)
    return tuple(sorted(TIERS, key=lambda tier: len(domains_of(distinct, tier))))


def dividing_tiers(locations: Iterable[Location]) -> list[str]:
    """Of ``outermost_first``, those that divide these nodes further than the tier before."""
    distinct, found, before = set(locations), [], 1
    for tier in outermost_first(distinct):
        if (count := len(domains_of(distinct, tier))) > before:
            found.append(tier)
            before = count
    return found


def paths_of(locations: Collection[Location]) -> dict[Location, tuple[str, ...]]:
    """For each location its names, the outermost first. Sorted by these, the nodes of each domain are adjacent."""
    order = [TIERS.index(tier) for tier in outermost_first(locations)]
    return {one: tuple([one[at] for at in order]) for one in set(locations)}


def domain_text(domain: Domain, tier: str) -> str:
    """Such as ``rack r1 of zone west``."""
    zone, name = domain
    text = f"{tier} {name}" if name else f"the nodes without a {tier}"
    return f"{text} of zone {zone}" if zone and tier != "zone" else text
