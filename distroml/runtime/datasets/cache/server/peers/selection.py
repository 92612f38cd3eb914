"""Chooses which peers to query for a chunk, and which node fetches it from the bucket. No I/O.

Ranks run in lockstep, so two hosts that read the same chunks miss one at the same moment. Each marks itself as looking
before it queries, so at least one sees the other. The chunk's hash breaks the tie, so each host fetches about half of
the chunks.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from distroml.runtime.datasets.cache.server.peers.wire import Stage
from distroml.runtime.storage.peers.placement import order

MAX_ASKED = 16
"""The maximum number of peers queried about one chunk."""


class Choice(NamedTuple):
    """A node's next action for a chunk that is missing from its cache."""

    stage: Stage
    """The node's new status. With ``FETCHING`` it reads the bucket; otherwise it keeps trying its peers."""
    holders: Sequence[str] = ()
    """The peers that have the chunk, in order of preference."""


def choose(node: str, digest: bytes, stages: Mapping[str, Stage]) -> Choice:
    """Decide whether to read a chunk from a peer, wait for a peer, or fetch it from the bucket.

    Waits cannot form a cycle: a node waits only for a peer that is fetching or that ranks before it.
    """
    ranked = order(digest.hex(), [node, *(peer for peer, stage in stages.items() if stage)])
    if holders := [peer for peer in ranked if stages.get(peer) is Stage.HELD]:
        return Choice(Stage.NONE, holders)
    if ranked[0] != node or Stage.FETCHING in stages.values():
        return Choice(Stage.NONE)
    # A peer that is still looking may have missed this node, and be about to fetch.
    return Choice(Stage.LOOKING if len(ranked) > 1 else Stage.FETCHING)


def to_ask(peers: Sequence[str], helpful: Sequence[str], turn: int) -> list[str]:
    """Select at most ``MAX_ASKED`` peers to query: recently helpful peers first, and the others in rotation.

    Args:
        helpful: peers that recently had or were obtaining a requested chunk, the most recent last.
        turn: a counter that advances the rotation.
    """
    if len(peers) <= MAX_ASKED:
        return list(peers)
    chosen = [peer for peer in helpful if peer in peers][-MAX_ASKED * 3 // 4 :]
    others = [peer for peer in peers if peer not in chosen]
    count = MAX_ASKED - len(chosen)
    return chosen + [others[(turn * count + offset) % len(others)] for offset in range(count)]
