"""Pure decisions on the number of learners, and on scaling down without removing a busy one.

A StatefulSet shrinks from its highest ordinal. Those learners are drained first, and removed only once they are both
drained and idle, so no job can start on one in between. They also get time to replicate the files that no other node
has.
"""

from __future__ import annotations

import math
from collections.abc import Sequence, Set
from typing import Final

from msgspec import Struct

from distroml.model import GONE, NodeStatus

STATEFUL_SET: Final = "distroml-learner"
MAX_LEARNERS: Final = 1017
"""The maximum cluster size minus the maximum number of voters."""


class Bounds(Struct, frozen=True):
    """The operator's settings for learners."""

    learner_slots: int
    min_learners: int
    max_learners: int
    scale_down_delay_s: float


class Node(Struct, frozen=True, kw_only=True):
    """The fields of a node in ``GET /api/cluster/nodes`` that scaling needs."""

    name: str
    status: NodeStatus
    slots: int
    slots_used: int = 0
    role: str = "learner"
    unfit: str = ""
    set_aside: dict[str, object] | None = None
    draining: bool = False
    """Whether the node is shutting down."""
    handing_over: bool = False
    only_copies: int = 0

    @property
    def ordinal(self) -> int | None:
        """The node's index in the StatefulSet, or None if it is not a member."""
        prefix, _, number = self.name.rpartition("-")
        return int(number) if prefix == STATEFUL_SET and number.isdecimal() else None


class Plan(Struct, frozen=True):
    """One scaling step: the replica count to set, and the nodes to drain and undrain."""

    replicas: int
    drain: list[str] = []
    undrain: list[str] = []


def learner_name(ordinal: int) -> str:
    return f"{STATEFUL_SET}-{ordinal}"


def other_slots(nodes: Sequence[Node]) -> int:
    """Return the total slots of the usable nodes outside the StatefulSet."""
    return sum(node.slots for node in _others(nodes))


def _others(nodes: Sequence[Node]) -> list[Node]:
    usable = (node for node in nodes if node.status is NodeStatus.ALIVE and not node.unfit)
    return [node for node in usable if node.ordinal is None and not node.set_aside]


def _to_hold(bounds: Bounds, sizes: Sequence[int], nodes: Sequence[Node]) -> int:
    """Return how many learners are needed to place single-node jobs with these slot counts.

    Placement is first-fit, and tries nodes outside the StatefulSet first.
    """
    up = {node.ordinal: node for node in nodes if node.status not in GONE}
    others = [node.slots - node.slots_used for node in _others(nodes)]
    free = others + [
        up[ordinal].slots - up[ordinal].slots_used if ordinal in up else bounds.learner_slots
        for ordinal in range(bounds.max_learners)
    ]
    learners = 0
    for size in sizes:
        at = next((at for at, slots in enumerate(free) if slots >= size), None)
        if at is not None:
            free[at] -= size
            learners = max(learners, at + 1 - len(others))
    return learners


def needed(
    bounds: Bounds,
    replicas: int,
    slots_wanted: int,
    nodes: Sequence[Node],
    with_workers: Set[str],
    one_node: Sequence[int] = (),
    own_slots: int = 0,
) -> int:
    """Return the replica count for the slot demand reported by older nodes, which have no forecast.

    Args:
        one_node: the slot count of each waiting job that must fit on a single node.
        own_slots: the number of wanted slots that only the StatefulSet can provide.
    """
    for_jobs = math.ceil(max(slots_wanted - other_slots(nodes), own_slots) / bounds.learner_slots)
    return replicas_for(
        bounds, replicas, for_jobs, nodes, with_workers, _to_hold(bounds, one_node, nodes)
    )


def replicas_for(
    bounds: Bounds,
    replicas: int,
    for_jobs: int,
    nodes: Sequence[Node],
    with_workers: Set[str],
    at_least: int = 0,
) -> int:
    """Return the replica count that provides ``for_jobs`` usable learners, within the bounds.

    The count is raised, even above the maximum, to keep every pod that is busy or has become a voter.

    Args:
        replicas: the current replica count.
        with_workers: nodes that have worker processes. A recovering job's workers use no slot, but hold its state.
        at_least: a lower bound on the number of replicas that jobs need.
    """
    for ordinal in sorted(
        node.ordinal for node in nodes if node.set_aside and node.ordinal is not None
    ):
        for_jobs += ordinal < for_jobs
    for_jobs = max(for_jobs, at_least)
    busy = {node.name for node in nodes if node.slots_used} | with_workers
    kept = (ordinal + 1 for ordinal in range(replicas) if learner_name(ordinal) in busy)
    voters = (
        node.ordinal + 1 for node in nodes if node.role == "voter" and node.ordinal is not None
    )
    return max(bounds.min_learners, min(for_jobs, bounds.max_learners), *kept, *voters)


def plan(replicas: int, target: int, nodes: Sequence[Node]) -> Plan:
    """Return the next step in scaling from ``replicas`` learners to ``target``."""
    drain, undrain = [], []
    for node in nodes:
        if node.ordinal is None or node.draining:
            continue
        if node.status is NodeStatus.ALIVE and target <= node.ordinal < replicas:
            drain.append(node.name)
        # A drain outlasts the pod, so a learner that was removed comes back drained.
        if node.status is NodeStatus.DRAINING and node.ordinal < target:
            undrain.append(node.name)
    must_wait = drain or any(node.handing_over for node in leaving(replicas, target, nodes))
    return Plan(replicas if must_wait else target, drain, undrain)


def leaving(replicas: int, target: int, nodes: Sequence[Node]) -> list[Node]:
    """Return the learners that scaling from ``replicas`` to ``target`` would remove."""
    return [
        node for node in nodes if node.ordinal is not None and target <= node.ordinal < replicas
    ]


class Stabilization:
    """A filter on the replica count that scales up immediately and down only after a delay.

    Restarting the operator restarts the delay.
    """

    def __init__(self, delay_s: float) -> None:
        self._delay_s = delay_s
        self._needed_at_s: dict[int, float] = {}

    def target(self, replicas: int, need: int, now_s: float) -> int:
        """Record the current need, and return the highest need within the delay window."""
        seen = (self._needed_at_s or {replicas: now_s}) | {need: now_s}
        self._needed_at_s = seen
        return max(count for count, at_s in seen.items() if now_s - at_s <= self._delay_s)
