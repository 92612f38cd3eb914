"""Initial replication: requests copies from peers until there are enough or a timeout expires."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable

from msgspec import Struct

from distroml.model.nodes.locations import Location
from distroml.runtime.storage.peers import placement
from distroml.runtime.storage.peers.rpc import RpcError

TIMEOUT_S = 10.0
"""How long to retry an absent or refusing node before settling for fewer copies."""
RETRY_S = 0.5
"""Pause before a node that did not take a copy is asked for it again."""
POLL_S = 0.1


_log = logging.getLogger(__name__)


class Neighbours(Struct, frozen=True):
    """One node's view of its peers for replication, derived from the replicated state."""

    others: frozenset[str]
    """The peers that can store copies and can have a link to this node."""
    complete: bool = True
    """Whether all peers are known, which is not so while a restarted node replays its log."""
    must_share: bool = False
    """Whether at least one peer must get a copy, because this node is leaving or is not reachable by all."""
    may_have: frozenset[str] = frozenset()
    """The peers that might hold a copy, whether or not they are reachable."""
    locations: dict[str, Location] = {}
    """The location of every node that has one, including this node."""

    def copies(self, replicas: int | None) -> int:
        """Return how many peers should store this node's files, given a job's ``checkpointing.replicas``."""
        wanted = placement.wanted(replicas, 1 + len(self.others))
        return max(wanted - 1, min(1, len(self.others)) if self.must_share else 0)


class ReplicationResult(Struct, frozen=True):
    """The outcome of asking other nodes for copies."""

    held: list[str]
    lacking: int
    refusals: int
    why: str
    """Why copies are missing, if they are."""

    @property
    def shortfall(self) -> str:
        nodes = f"{1 + len(self.held)} nodes" if self.held else "1 node"
        return f"is on {nodes}, {self.lacking} fewer than wanted: {self.why}"


async def place(
    key: str,
    *,
    writer: str,
    copies: Callable[[], int],
    neighbours: Callable[[], Neighbours],
    connected: Callable[[], Iterable[str]],
    ask: Callable[[str], Awaitable[None]],
) -> ReplicationResult:
    """Request copies from peers until ``copies`` of them have one or no more can be obtained.

    Peers in other failure domains are preferred; ties follow the placement order of ``key``.

    Args:
        writer: the node that has the original.
        ask: requests a copy from a node and waits until it is durable, or raises ``RpcError``.
    """
    held: list[str] = []
    attempts = _PeerRetries(asyncio.get_running_loop().time)
    while (missing := copies() - len(held)) > 0:
        near = neighbours()
        candidates = near.others - set(held)
        ready = attempts.ready(candidates & set(connected()))
        if not ready:
            if not attempts.worth_waiting(candidates):
                break
            await asyncio.sleep(POLL_S)
            continue
        ordered = placement.order(key, ready)
        targets = placement.farthest(ordered, missing, [writer, *held], near.locations)
        outcomes = await asyncio.gather(*(_problem_of(ask, node) for node in targets))
        for node, problem in zip(targets, outcomes, strict=True):
            if problem:
                attempts.refused(node, problem)
            else:
                held.append(node)
    why = "; ".join(attempts.problems.values()) or "no other node can be reached"
    return ReplicationResult(held, max(0, missing), attempts.refusals, why)


async def _problem_of(ask: Callable[[str], Awaitable[None]], node: str) -> str:
    try:
        await ask(node)
    except RpcError as error:
        _log.info("copies: %s", error)
        return error.detail
    return ""


class _PeerRetries:
    """Per-peer retry state for the replication of one file."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._begun_s = monotonic()
        self._first_s: dict[str, float] = {}
        """The time of each node's first refusal."""
        self._last_s: dict[str, float] = {}
        self.problems: dict[str, str] = {}
        """The reason for each node's latest refusal."""
        self.refusals = 0

    def ready(self, nodes: Iterable[str]) -> list[str]:
        """Return the nodes that are neither backing off nor past their retry timeout."""
        now_s = self._monotonic()
        return [
            node
            for node in nodes
            if now_s - self._first_s.get(node, now_s) < TIMEOUT_S
            and now_s - self._last_s.get(node, -RETRY_S) >= RETRY_S
        ]

    def worth_waiting(self, nodes: Iterable[str]) -> bool:
        """Return whether any of ``nodes`` is still within its retry timeout."""
        now_s = self._monotonic()
        return any(now_s - self._first_s.get(node, self._begun_s) < TIMEOUT_S for node in nodes)

    def refused(self, node: str, problem: str) -> None:
        """Record that a node refused the copy."""
        self._last_s[node] = now_s = self._monotonic()
        self._first_s.setdefault(node, now_s)
        self.problems[node] = problem
        self.refusals += 1
