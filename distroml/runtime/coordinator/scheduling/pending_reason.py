"""The reason shown for a job that waits for slots: how many it needs, where some are free, and what would help.

Pure; used by ``scheduler``. The text is for people, and stays short even with hundreds of nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import StrEnum
from typing import Final

from msgspec import Struct

from distroml.runtime.coordinator.scheduling.topology.hosts import Host

MAX_NAMED: Final = 4
"""Nodes that are named; more are counted."""
TO_SPREAD: Final = (
    "to allow several nodes, submit it with --set resources.one_node=false and without --nodes 1"
)
FAR_BEHIND: Final = "hundreds of jobs are ahead of it"
"""The reason shown for jobs beyond the ``queue_window``."""


class WaitKind(StrEnum):
    """What a job waits for.

    starting: nothing. slots: running jobs hold them. behind: another waiting job goes first. quota: its project's running
    jobs use that up. held: its slots are kept while it recovers. nodes: some have not reported yet. far_behind: the
    scheduler does not look at it yet. Other jobs pass those that are too_large for the cluster or the quota, whose project
    has no storage left, or that have a dependency on another job.
    """

    STARTING = "starting"
    SLOTS = "slots"
    BEHIND = "behind"
    QUOTA = "quota"
    HELD = "held"
    NODES = "nodes"
    FAR_BEHIND = "far_behind"
    TOO_LARGE = "too_large"
    STORAGE = "storage"
    DEPENDENCY = "dependency"


class Obstacle(Struct, frozen=True, gc=False):
    """The reason as data."""

    kind: WaitKind
    ahead: str = ""
    """The job that goes first."""
    nodes: frozenset[str] = frozenset()
    """Where it waits for slots."""
    hidden: bool = False
    """Set for a reader who may not know a job that is in its way."""


def offer(hosts: Iterable[Host]) -> str:
    """What newcomers can have, such as ``2 of 2 are free on a`` or ``3 of 6 are free: 1 on a, 2 on b``."""
    offering = [host for host in hosts if not host.closed and host.slots > 0]
    total = sum(host.slots for host in offering)
    free = {host.node: host.free for host in offering if host.free > 0}
    if not total:
        return "no node offers any"
    if not free:
        return f"0 of {total} {_are(total)} free"
    description = f"{sum(free.values())} of {total} {_are(total)} free"
    if len(free) == 1:
        return f"{description} on {next(iter(free))}"
    if len(free) > MAX_NAMED:
        return f"{description} on {len(free)} nodes"
    return f"{description}: " + ", ".join(
        f"{count} on {node}" for node, count in sorted(free.items())
    )


def need(least: int, workers: int, *, one_node: bool = False, noun: str = "slot") -> str:
    """Such as ``needs 4 slots``."""
    where = " on one node" if one_node and least > 1 else ""
    return f"needs {'at least ' if least < workers else ''}{counted(least, noun)}{where}"


def counted(number: int, noun: str) -> str:
    """Such as ``1 worker`` or ``4 workers``."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def named(nodes: Sequence[str]) -> str:
    """Such as ``a, b, c, d and 7 more``."""
    more = len(nodes) - MAX_NAMED
    return ", ".join(nodes[:MAX_NAMED]) + (f" and {more} more" if more > 0 else "")


def absent(unfit: Sequence[str]) -> str:
    """Why nodes offer nothing, a sentence for each; the last ones are only counted."""
    more = len(unfit) - MAX_NAMED
    return "; ".join([*unfit[:MAX_NAMED], *([f"{more} more nodes offer none"] if more > 0 else [])])


def remedy(least: int) -> str:
    """Advice for a job that can never fit the current cluster."""
    return "start more nodes" + (", or set resources.min_workers" if least > 1 else "")


def no_node_holds(least: int, largest: int) -> str:
    """Advice for a job that must be on one node, and is larger than each."""
    return (
        f"the largest node has {largest}, so other jobs go first: start a node with {least} slots, or ask for fewer "
        f"workers; {TO_SPREAD}"
    )


def _are(total: int) -> str:
    return "is" if total == 1 else "are"


def beside_lost_gpu(nodes: list[str]) -> str:
    """Say that a job cannot have the GPUs of these nodes, since one there is lost; empty for no nodes."""
    return f"NCCL cannot start beside a lost GPU on {named(nodes)}" if nodes else ""
