"""Chooses the nodes of a job that takes all slots of each, as torchrun's ``--nproc-per-node`` demands. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from distroml.runtime.coordinator.scheduling.topology.hosts import Host


def one_per_node_rank(hosts: Iterable[Host], former: Sequence[str]) -> list[Host]:
    """Return the hosts without those that share a node rank with one of ``former``, or with an earlier one."""
    chosen: dict[tuple[str, str], Host] = {}
    used = set(former)
    for host in sorted(hosts, key=lambda host: host.node not in used):
        chosen.setdefault((host.node_rank, "" if host.node_rank else host.node), host)
    return list(chosen.values())


def line_up(
    slots: Mapping[str, int],
    former: Sequence[str],
    workers: int,
    most: int,
    prepared: Sequence[str] = (),
) -> list[str]:
    """Return up to ``most`` nodes with at most ``workers`` slots in total, in rank order.

    The previous generation's nodes, ``former``, keep their order. New nodes replace the missing ones, in order of name.
    They are chosen from ``prepared`` first, in its order.
    """
    staying, used = [node for node in former if node in slots], set(former)
    others = [
        node
        for node in dict.fromkeys([*prepared, *sorted(slots)])
        if node in slots and node not in used
    ]
    room = workers - sum(slots[node] for node in staying)
    largest_first = sorted(others, key=lambda node: -slots[node])
    choices = (
        _fitting(order, slots, room, most - len(staying)) for order in (others, largest_first)
    )
    new = iter(sorted(max(choices, key=lambda nodes: sum(slots[node] for node in nodes))))
    places = [node if node in slots else next(new, "") for node in former]
    return [*filter(None, places), *new]


def _fitting(nodes: Iterable[str], slots: Mapping[str, int], room: int, most: int) -> list[str]:
    chosen: list[str] = []
    for node in nodes:
        if len(chosen) < most and slots[node] <= room:
            chosen.append(node)
            room -= slots[node]
    return chosen
