"""Whom to ask for a chunk, and who of several nodes that miss it fetches it from the bucket. Pure.

Ranks step together, so two hosts that share a lane miss the same chunk at the same moment. Each says that it is looking
before it asks, so at least one sees the other. The chunk's hash decides which of them gives way: each fetches half.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from distroml.runtime.datasets.cache.server.peers.wire import Stage
from distroml.runtime.storage.peers.placement import order

MAX_ASKED = 16
"""Peers that are asked about one chunk."""


class Choice(NamedTuple):
    """What a node does next about a missing chunk."""

    stage: Stage
    """Its own from now on. ``FETCHING``: it goes to the bucket; else it asks its peers again soon."""
    holders: Sequence[str] = ()
    """Whom to read it from, the best first."""


def choose(node: str, digest: bytes, stages: Mapping[str, Stage]) -> Choice:
    """Nobody waits in a circle: a node yields only to one that fetches, or that comes before it."""
    ranked = order(digest.hex(), [node, *(peer for peer, stage in stages.items() if stage)])
    if holders := [peer for peer in ranked if stages.get(peer) is Stage.HELD]:
        return Choice(Stage.NONE, holders)
    if ranked[0] != node or Stage.FETCHING in stages.values():
        return Choice(Stage.NONE)
    # One that is still looking may have missed this node, and be about to fetch.
    return Choice(Stage.LOOKING if len(ranked) > 1 else Stage.FETCHING)


def to_ask(peers: Sequence[str], helpful: Sequence[str], turn: int) -> list[str]:
    """All peers of a small cluster. Of a large one those that helped last, and the others in turns.

    Args:
        helpful: the most recent last.
    """
    if len(peers) <= MAX_ASKED:
        return list(peers)
    chosen = [peer for peer in helpful if peer in peers][-MAX_ASKED * 3 // 4 :]
    others = [peer for peer in peers if peer not in chosen]
    count = MAX_ASKED - len(chosen)
    return chosen + [others[(turn * count + one) % len(others)] for one in range(count)]
