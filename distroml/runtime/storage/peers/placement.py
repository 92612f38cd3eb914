"""On which nodes the copies of a file belong, and which are to be made where some were lost. Pure.

Rendezvous hashing (Thaler and Ravishankar, 1998): each node has a weight for each file, and the heaviest have it. A node
that comes or goes moves only the copies that are its own. Whoever wrote a file keeps it, whatever its weight.

Before weights comes the distance from the other copies: another zone, else another rack or switch.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Mapping, Sequence

from msgspec import Struct

from distroml.model import Node
from distroml.model.nodes.locations import NOWHERE, TIERS, Location, domains_of

DEFAULT_COPIES = 2
"""Number of copies of each file, where a job sets none (``checkpointing.replicas``)."""


class Repair(Struct, frozen=True):
    """A copy to be made."""

    target: str
    sources: tuple[str, ...]
    """Nodes that have the file, those that stay first."""


def order(path: str, nodes: Iterable[str]) -> list[str]:
    """``nodes`` in the order in which they should have ``path``."""
    return sorted(nodes, key=lambda node: (_weight(path, node), node), reverse=True)


def locations_of(nodes: Mapping[str, Node]) -> dict[str, Location]:
    """Of those that have one."""
    return {name: node.location for name, node in nodes.items() if node.location != NOWHERE}


def farthest(
    nodes: Sequence[str], count: int, held_by: Iterable[str], locations: Mapping[str, Location]
) -> list[str]:
    """``count`` of ``nodes``, each in as few domains with a copy as possible; among equals the first."""
    if not locations:
        return list(nodes[:count])
    left, taken = list(nodes), _located(held_by, locations)

    def shared(node: str) -> list[bool]:
        at = locations.get(node, NOWHERE)
        return [at.domain(tier) in used[tier] for tier in TIERS]

    chosen: list[str] = []
    while left and len(chosen) < count:
        used = {tier: domains_of(taken, tier) for tier in TIERS}
        chosen.append(min(left, key=shared))
        left.remove(chosen[-1])
        taken |= _located(chosen, locations)
    return chosen


def wanted(replicas: int | None, nodes: int) -> int:
    """How many copies there should be, of ``nodes`` that can hold one."""
    return max(1, min(DEFAULT_COPIES if replicas is None else replicas, nodes))


def lacking(
    held_by: Collection[str],
    staying: Collection[str],
    copies: int,
    central: Collection[str],
    locations: Mapping[str, Location] | None = None,
) -> int:
    """How many copies of a file are to be made, as far as nodes can have them; as ``repairs``."""
    have = [node for node in held_by if node in staying]
    out_of_reach = _one_of(staying, central) and not _one_of(have, central)
    domains = _lacking_domains(have, staying, copies, locations) if locations else 0
    return max(copies - len(have), 1 if out_of_reach else 0, domains)


def repairs(
    path: str,
    held_by: Collection[str],
    staying: Collection[str],
    copies: int,
    central: Collection[str],
    locations: Mapping[str, Location] | None = None,
) -> list[Repair]:
    """The copies of ``path`` to be made now.

    Args:
        held_by: reachable nodes that have it.
        staying: nodes that may hold copies from now on; what only others have is to be copied from
            them.
        copies: how many there should be, on staying nodes.
        central: nodes that all others can reach. The others cannot reach each other, so one of
            these must have each file.
        locations: of the nodes. Where copies share a domain although there is another, one more is made.
    """
    if not held_by:
        return []
    sources = tuple(sorted(held_by, key=lambda node: (node not in staying, node)))
    for_all = _one_of(held_by, central)
    able = [node for node in staying if node not in held_by and (for_all or node in central)]
    able, have = order(path, able), [node for node in held_by if node in staying]
    lack, locations = lacking(held_by, staying, copies, central, locations), locations or {}
    targets: list[str] = []
    if not _one_of(have, central):
        # One is enough for all to reach it, and the others may be needed for distance.
        voters = [node for node in able if node in central]
        targets = farthest(voters, min(lack, 1) if locations else lack, have, locations)
    rest = [node for node in able if node not in targets]
    targets += farthest(rest, lack - len(targets), [*have, *targets], locations)
    return [Repair(node, sources) for node in targets]


def _lacking_domains(
    have: Iterable[str], staying: Iterable[str], copies: int, locations: Mapping[str, Location]
) -> int:
    used, there = _located(have, locations), _located(staying, locations)
    return max(
        min(copies, len(domains_of(there, tier))) - len(domains_of(used, tier)) for tier in TIERS
    )


def _located(nodes: Iterable[str], locations: Mapping[str, Location]) -> set[Location]:
    return {locations.get(node, NOWHERE) for node in nodes}


def _one_of(nodes: Iterable[str], central: Collection[str]) -> bool:
    return any(node in central for node in nodes)


def _weight(path: str, node: str) -> bytes:
    return hashlib.sha256(f"{node}\0{path}".encode()).digest()
