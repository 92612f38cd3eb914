"""Asks other nodes to keep replicas of something, until there are enough or time runs out."""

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
    """The other nodes, as the log knows them now."""

    others: frozenset[str]
    """Those that may hold copies and that this node can have links with."""
    complete: bool = True
    """Whether those are all: a node that comes back knows few before it has applied its log again."""
    must_share: bool = False
    """Whether another node must have what this one writes: this one is leaving, or some nodes have
    no link with it."""
    may_have: frozenset[str] = frozenset()
    """Those that may have something, whether or not they can be asked now."""
    locations: dict[str, Location] = {}
    """Of all nodes that have one, this node included."""

    def copies(self, replicas: int | None) -> int:
        """How many of them are to have what this node writes for a job with these ``checkpointing.replicas``."""
        wanted = placement.wanted(replicas, 1 + len(self.others))
        return max(wanted - 1, min(1, len(self.others)) if self.must_share else 0)


class Placed(Struct, frozen=True):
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
) -> Placed:
    """Ask ``neighbours``, the farthest first and else in the order of ``key``, until there are enough ``copies`` or no more can be had.

    Args:
        ask: returns once that node has a durable copy; raises ``RpcError``.
    """
    held: list[str] = []
    asking = _Asking(asyncio.get_running_loop().time)
    while (missing := copies() - len(held)) > 0:
        near = neighbours()
        there = near.others - set(held)
        ready = asking.ready(there & set(connected()))
        if not ready:
            if not asking.worth_waiting(there):
                break
            await asyncio.sleep(POLL_S)
            continue
        ordered = placement.order(key, ready)
        asked = placement.farthest(ordered, missing, [writer, *held], near.locations)
        outcomes = await asyncio.gather(*(_problem_of(ask, node) for node in asked))
        for node, problem in zip(asked, outcomes, strict=True):
            if problem:
                asking.refused(node, problem)
            else:
                held.append(node)
    why = "; ".join(asking.problems.values()) or "no other node can be reached"
    return Placed(held, max(0, missing), asking.refusals, why)


async def _problem_of(ask: Callable[[str], Awaitable[None]], node: str) -> str:
    try:
        await ask(node)
    except RpcError as error:
        _log.info("copies: %s", error)
        return error.detail
    return ""


class _Asking:
    """Whom to ask for a copy of one file, and for how long."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._begun_s = monotonic()
        self._first_s: dict[str, float] = {}
        """When a node refused first."""
        self._last_s: dict[str, float] = {}
        self.problems: dict[str, str] = {}
        """Why nodes refused, when they last did."""
        self.refusals = 0

    def ready(self, nodes: Iterable[str]) -> list[str]:
        """Those to ask now."""
        now_s = self._monotonic()
        return [
            node
            for node in nodes
            if now_s - self._first_s.get(node, now_s) < TIMEOUT_S
            and now_s - self._last_s.get(node, -RETRY_S) >= RETRY_S
        ]

    def worth_waiting(self, nodes: Iterable[str]) -> bool:
        """Whether one of ``nodes`` may yet take it."""
        now_s = self._monotonic()
        return any(now_s - self._first_s.get(one, self._begun_s) < TIMEOUT_S for one in nodes)

    def refused(self, node: str, problem: str) -> None:
        """Record that a node refused the copy."""
        self._last_s[node] = now_s = self._monotonic()
        self._first_s.setdefault(node, now_s)
        self.problems[node] = problem
        self.refusals += 1
