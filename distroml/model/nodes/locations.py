"""The topology of nodes, derived from their labels: zone, rack and switch.

Rack and switch names are scoped to their zone. A switch may connect several racks, and a rack may have several
switches.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

KUBERNETES_ZONE: Final = "topology.kubernetes.io/zone"

Domain = tuple[str, str]
"""A failure domain at one tier, as ``(zone, name)``. Its nodes may fail together."""


class Location(NamedTuple):
    """The zone, rack and switch of a node. A missing label is empty, and such nodes form one additional domain."""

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
    """Return the location of each of ``nodes``, or an empty tuple if ``locations`` is empty."""
    return tuple(locations.get(node, NOWHERE) for node in nodes) if locations else ()


def domains_of(locations: Iterable[Location], tier: str) -> set[Domain]:
    at = TIERS.index(tier)
    return {(location.zone, location[at]) for location in locations}


def outermost_first(locations: Iterable[Location]) -> tuple[str, ...]:
    """Return the tiers, ordered from the one with the fewest domains to the one with the most."""
    distinct = set(locations)
    return tuple(sorted(TIERS, key=lambda tier: len(domains_of(distinct, tier))))


def dividing_tiers(locations: Iterable[Location]) -> list[str]:
    """Return the tiers, outermost first, that split these locations into more domains than the previous tier does."""
    distinct, tiers, before = set(locations), [], 1
    for tier in outermost_first(distinct):
        if (count := len(domains_of(distinct, tier))) > before:
            tiers.append(tier)
            before = count
    return tiers


def paths_of(locations: Collection[Location]) -> dict[Location, tuple[str, ...]]:
    """Return a sort key for each location that makes the nodes of a failure domain adjacent.

    The key holds the zone, rack and switch names, outermost tier first.
    """
    order = [TIERS.index(tier) for tier in outermost_first(locations)]
    return {location: tuple([location[at] for at in order]) for location in set(locations)}


def domain_text(domain: Domain, tier: str) -> str:
    """Describe a domain for a message, as in ``rack r1 of zone west``."""
    zone, name = domain
    text = f"{tier} {name}" if name else f"the nodes without a {tier}"
    return f"{text} of zone {zone}" if zone and tier != "zone" else text
