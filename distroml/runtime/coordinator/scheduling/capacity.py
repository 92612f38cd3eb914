"""The part of a cluster that a job could run on, if all of it were free. Pure; used by ``scheduler`` and ``preemption``."""

from __future__ import annotations

from collections.abc import Collection

from msgspec import Struct

from distroml.runtime.coordinator.scheduling.connectivity import largest, reachable_groups
from distroml.runtime.coordinator.scheduling.placement import Host, Request


class Capacity(Struct, frozen=True, kw_only=True):
    """What there is for jobs with the same needs. Slots of nodes that were lost a moment ago count."""

    nodes: frozenset[str]
    """No slots are kept free for such a job elsewhere, and nobody is preempted there."""
    others: frozenset[str]
    groups: list[frozenset[str]]
    """Of ``nodes``, those that reach each other."""
    slots: int
    most: int
    """For one job."""
    largest_node: int
    """Its slots, also if they are too few."""


class Capacities:
    """Finds each ``Capacity`` once: hundreds of jobs have few different needs."""

    def __init__(self, hosts: Collection[Host], returning_slots: int = 0) -> None:
        self._hosts, self._returning_slots = hosts, returning_slots
        self._found: dict[tuple[frozenset[str], int], Capacity] = {}
        self.whole = self._find(frozenset(), 0)

    def of(self, request: Request) -> Capacity:
        if not request.barred and not request.one_node:
            return self.whole
        needs = (request.barred, request.least if request.one_node else 0)
        if needs not in self._found:
            self._found[needs] = self._find(*needs)
        return self._found[needs]

    def _find(self, barred: frozenset[str], on_one_node: int) -> Capacity:
        allowed = [host for host in self._hosts if host.node not in barred]
        usable = [host for host in allowed if host.slots >= on_one_node]
        nodes, groups = frozenset(host.node for host in usable), reachable_groups(usable)
        largest_node = max((host.slots for host in allowed if not host.closed), default=0)
        returning = self._returning_slots
        return Capacity(
            nodes=nodes,
            others=frozenset(host.node for host in self._hosts) - nodes,
            groups=groups,
            slots=returning + sum(host.slots for host in usable if not host.closed),
            most=max(returning, largest_node)
            if on_one_node
            else returning + largest(usable, groups),
            largest_node=largest_node,
        )
