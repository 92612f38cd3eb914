"""Ensures that the ranks of a generation are on nodes that can all reach each other.

Pure. Before they get ranks, nodes probe each other (``agent.reachability``) and report failures.
An unreachable node can still run jobs that fit on it alone.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Set

from distroml.model.reports import ALL_NODES
from distroml.runtime.coordinator.scheduling.topology.hosts import Host


def reachable_groups(hosts: Collection[Host]) -> list[frozenset[str]]:
    """Partition the nodes into mutually reachable groups, greedily making the first one large."""
    left = {host.node: host for host in hosts}
    if not any(host.apart for host in hosts):
        return [frozenset(left)]
    unreachable = _unreachable_peers(left)
    groups = []
    while left:
        group = set(left)
        counts = {name: len(unreachable[name] & group) for name in group}
        while True:
            worst = max(group, key=lambda name: (counts[name], -left[name].slots, name))
            if counts[worst] == 0:
                break
            group.remove(worst)
            for name in unreachable[worst] & group:
                counts[name] -= 1
        groups.append(frozenset(group))
        left = {name: host for name, host in left.items() if name not in group}
    return groups


def reachable_from(hosts: Mapping[str, Host], nodes: Iterable[str]) -> Mapping[str, Host]:
    """Return the hosts on which new ranks can connect with each other and with ranks on ``nodes``."""
    if not any(host.apart for host in hosts.values()):
        return hosts
    there = frozenset(nodes)
    unreachable = _unreachable_peers(hosts)
    able = {name: host for name, host in hosts.items() if not unreachable[name] & there}
    group = max(
        reachable_groups(able.values()), key=lambda group: len(there & group), default=frozenset()
    )
    return {name: host for name, host in able.items() if name in group}


def largest(hosts: Iterable[Host], groups: Iterable[Set[str]]) -> int:
    """Return the slot count of the largest mutually reachable group, ignoring closed hosts."""
    slots = {host.node: host.slots for host in hosts if not host.closed}
    return max((sum(slots.get(name, 0) for name in group) for group in groups), default=0)


def connectivity_reason(wanted: int, hosts: Collection[Host], groups: Collection[Set[str]]) -> str:
    """Explain that ``wanted`` slots are free but not all nodes can connect; otherwise return ""."""
    free = {host.node: max(0, host.free) for host in hosts if not host.closed}
    if len(groups) < 2 or sum(free.values()) < wanted:
        return ""
    most = max(sum(free.get(name, 0) for name in group) for group in groups)
    return (
        f"not all nodes reach each other, and {most} of these slots at most are on nodes that do: "
        "'distroml nodes' shows which cannot"
    )


def _unreachable_peers(hosts: Mapping[str, Host]) -> dict[str, set[str]]:
    """Map each node to the nodes that it cannot connect with, whichever side reported it."""
    unreachable: dict[str, set[str]] = {name: set() for name in hosts}
    for name, host in hosts.items():
        for other in hosts if ALL_NODES in host.apart else host.apart:
            if other in unreachable and other != name:
                unreachable[name].add(other)
                unreachable[other].add(name)
    return unreachable
