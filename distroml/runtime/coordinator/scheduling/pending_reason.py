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
"""The most nodes that a message lists by name; the rest are only counted."""
TO_SPREAD: Final = (
    "to allow several nodes, submit it with --set resources.one_node=false and without --nodes 1"
)
FAR_BEHIND: Final = "hundreds of jobs are ahead of it"
"""The reason shown for jobs beyond the ``queue_window``."""


class WaitKind(StrEnum):
    """The reason why a job is waiting.

    starting: it is about to start. slots: running jobs hold the slots. behind: another waiting job goes first. quota:
    its project's running jobs use up the quota. held: its slots are reserved while it recovers. nodes: some nodes have
    not reported yet. far_behind: the scheduler has not considered it yet. too_large: it exceeds the cluster or the
    quota. storage: its project has no storage left. dependency: it waits for another job. Other jobs may overtake it in
    the last three cases.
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
    """The machine-readable reason why a job is waiting."""

    kind: WaitKind
    ahead: str = ""
    """The job that goes first."""
    nodes: frozenset[str] = frozenset()
    """The nodes on which the job is waiting for slots."""
    hidden: bool = False
    """Whether the blocking job is withheld because the reader may not see it."""


def offer(hosts: Iterable[Host]) -> str:
    """Describe the free slots, for example as ``3 of 6 are free: 1 on a, 2 on b``."""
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
    """Describe a job's size, for example as ``needs 4 slots``."""
    where = " on one node" if one_node and least > 1 else ""
    return f"needs {'at least ' if least < workers else ''}{counted(least, noun)}{where}"


def counted(number: int, noun: str) -> str:
    """Format a count with its noun, such as ``1 worker`` or ``4 workers``."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def named(nodes: Sequence[str]) -> str:
    """Format a shortened list of names, such as ``a, b, c, d and 7 more``."""
    more = len(nodes) - MAX_NAMED
    return ", ".join(nodes[:MAX_NAMED]) + (f" and {more} more" if more > 0 else "")


def absent(unfit: Sequence[str]) -> str:
    """Join the reasons why nodes offer no slots, only counting those beyond ``MAX_NAMED``."""
    more = len(unfit) - MAX_NAMED
    return "; ".join([*unfit[:MAX_NAMED], *([f"{more} more nodes offer none"] if more > 0 else [])])


def remedy(least: int) -> str:
    """Return advice for a job that can never fit the current cluster."""
    return "start more nodes" + (", or set resources.min_workers" if least > 1 else "")


def no_node_holds(least: int, largest: int) -> str:
    """Return advice for a single-node job that is larger than every node."""
    return (
        f"the largest node has {largest}, so other jobs go first: start a node with {least} slots, or ask for fewer "
        f"workers; {TO_SPREAD}"
    )


def _are(total: int) -> str:
    return "is" if total == 1 else "are"


def beside_lost_gpu(nodes: list[str]) -> str:
    """Explain that a lost GPU prevents NCCL from starting on these nodes; empty if there are none."""
    return f"NCCL cannot start beside a lost GPU on {named(nodes)}" if nodes else ""
