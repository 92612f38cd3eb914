"""Grouping of hosts by worker version, so that a generation never mixes versions during an upgrade.

Each node reports the version of its workers (``control.protocol``). ``scheduler`` places a gang on
nodes of one version, ``resizing`` adds only workers of a job's own version, and ``migration``
requests a checkpoint if the job can only continue on another version.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from distroml.runtime.coordinator.scheduling.topology.hosts import Host


def by_version(hosts: Iterable[Host]) -> dict[int, list[Host]]:
    """Group hosts by worker version, newest first."""
    hosts = list(hosts)
    versions = sorted({host.worker_protocol for host in hosts}, reverse=True)
    if len(versions) == 1:
        return {versions[0]: hosts}
    return {
        version: [host for host in hosts if host.worker_protocol == version] for version in versions
    }


def free_slots(hosts: Iterable[Host]) -> dict[int, int]:
    """Count the free slots on open hosts, by worker version."""
    return {
        version: sum(max(0, host.free) for host in same_version if not host.closed)
        for version, same_version in by_version(hosts).items()
    }


def shortage(wanted: int, hosts: Iterable[Host]) -> str:
    """Explain that ``wanted`` slots are free but split among worker versions; otherwise return ""."""
    free = free_slots(hosts)
    if len(free) < 2 or sum(free.values()) < wanted:
        return ""
    return (
        f"workers of different versions do not train together, and {max(free.values())} of these slots at most are on "
        "nodes of one version: it starts when more nodes are upgraded"
    )


def of_version(hosts: Mapping[str, Host], version: int | None) -> dict[str, Host]:
    """Return the hosts whose workers have this version."""
    return {name: host for name, host in hosts.items() if host.worker_protocol == version}
