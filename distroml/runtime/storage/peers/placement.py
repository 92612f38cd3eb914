"""Replica placement: which nodes should hold a file, and which copies to create after a loss.

Placement uses rendezvous hashing (Thaler and Ravishankar, 1998): each node has a weight for each file, and the nodes
with the highest weights hold it. Adding or removing a node moves only that node's copies. The writer of a file keeps it
regardless of weight.

Spreading copies over failure domains takes precedence over weight: zones first, then racks and switches.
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
    """A copy of a file to create on node ``target``."""

    target: str
    sources: tuple[str, ...]
    """The nodes that have the file, with those that are not leaving first."""


def order(path: str, nodes: Iterable[str]) -> list[str]:
    """Return ``nodes`` in order of preference for holding ``path``."""
    return sorted(nodes, key=lambda node: (_weight(path, node), node), reverse=True)


def locations_of(nodes: Mapping[str, Node]) -> dict[str, Location]:
    """Return the location of each node that has one."""
    return {name: node.location for name, node in nodes.items() if node.location != NOWHERE}


def farthest(
    nodes: Sequence[str], count: int, held_by: Iterable[str], locations: Mapping[str, Location]
) -> list[str]:
    """Choose ``count`` nodes that share as few failure domains as possible with other copies.

    Ties go to the earlier entry of ``nodes``.
    """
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
    """Return the target number of copies: ``replicas`` or the default, capped at ``nodes`` and at least 1."""
    return max(1, min(DEFAULT_COPIES if replicas is None else replicas, nodes))


def lacking(
    held_by: Collection[str],
    staying: Collection[str],
    copies: int,
    central: Collection[str],
    locations: Mapping[str, Location] | None = None,
) -> int:
    """Return how many more copies a file needs. See ``repairs`` for the arguments."""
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
    """Plan the copies of ``path`` that can be created now.

    Args:
        held_by: the reachable nodes that have the file.
        staying: the nodes that may hold copies from now on. Other holders serve only as sources.
        copies: the target number of copies on staying nodes.
        central: the nodes that all others can reach. The others cannot reach each other, so a central node must have
            each file.
        locations: the nodes' locations. If copies share a failure domain while another is unused, an extra copy is
            planned.
    """
    if not held_by:
        return []
    sources = tuple(sorted(held_by, key=lambda node: (node not in staying, node)))
    for_all = _one_of(held_by, central)
    candidates = [node for node in staying if node not in held_by and (for_all or node in central)]
    candidates, have = order(path, candidates), [node for node in held_by if node in staying]
    needed, locations = lacking(held_by, staying, copies, central, locations), locations or {}
    targets: list[str] = []
    if not _one_of(have, central):
        # One central copy makes the file reachable; the others may be needed in other failure domains.
        voters = [node for node in candidates if node in central]
        targets = farthest(voters, min(needed, 1) if locations else needed, have, locations)
    rest = [node for node in candidates if node not in targets]
    targets += farthest(rest, needed - len(targets), [*have, *targets], locations)
    return [Repair(node, sources) for node in targets]


def _lacking_domains(
    have: Iterable[str], staying: Iterable[str], copies: int, locations: Mapping[str, Location]
) -> int:
    used, available = _located(have, locations), _located(staying, locations)
    return max(
        min(copies, len(domains_of(available, tier))) - len(domains_of(used, tier))
        for tier in TIERS
    )


def _located(nodes: Iterable[str], locations: Mapping[str, Location]) -> set[Location]:
    return {locations.get(node, NOWHERE) for node in nodes}


def _one_of(nodes: Iterable[str], central: Collection[str]) -> bool:
    return any(node in central for node in nodes)


def _weight(path: str, node: str) -> bytes:
    return hashlib.sha256(f"{node}\0{path}".encode()).digest()
