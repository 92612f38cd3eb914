"""Grouping of hosts by worker version, so that a generation never mixes versions during an upgrade.

Each node reports the version of its workers (``control.protocol``). ``scheduler`` places a gang on
nodes of one version, ``resizing`` adds only workers of a job's own version, and ``migration``
requests a checkpoint if the job can only continue on another version.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from distroml.runtime.coordinator.scheduling.topology.hosts import Host


def by_version(hosts: Iterable[Host]) -> dict[int, list[Host]]:
    """The hosts by the version of their workers, the newest first."""
    hosts = list(hosts)
    versions = sorted({host.worker_protocol for host in hosts}, reverse=True)
    if len(versions) == 1:
        return {versions[0]: hosts}
    return {one: [host for host in hosts if host.worker_protocol == one] for one in versions}


def free_slots(hosts: Iterable[Host]) -> dict[int, int]:
    """Slots that newcomers can have, by the version of workers."""
    return {
        version: sum(max(0, host.free) for host in alike if not host.closed)
        for version, alike in by_version(hosts).items()
    }


def shortage(wanted: int, hosts: Iterable[Host]) -> str:
    """Why a job does not start although ``wanted`` slots are free; empty if they are not free."""
    free = free_slots(hosts)
    if len(free) < 2 or sum(free.values()) < wanted:
        return ""
    return (
        f"workers of different versions do not train together, and {max(free.values())} of these slots at most are on "
        "nodes of one version: it starts when more nodes are upgraded"
    )


def of_version(hosts: Mapping[str, Host], version: int | None) -> dict[str, Host]:
    """Nodes whose workers have that version."""
    return {name: host for name, host in hosts.items() if host.worker_protocol == version}
