"""The messages in which ranks settle who stores and sends which blob, among a node's ranks and between buddies."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from functools import partial
from typing import NamedTuple

from distroml.runtime.script.inside.restore.rollback import plans
from distroml.runtime.script.inside.restore.rollback.network.peers import Peers
from distroml.runtime.script.inside.restore.rollback.plans import (
    Digest,
    Holding,
    Offer,
    Pairing,
    Pieces,
)


class Transfers(NamedTuple):
    """The blobs that a rank exchanges with other nodes, in the order of sending."""

    sends: dict[int, list[Digest]]
    receives: dict[int, dict[Digest, int]]
    holding: Holding
    """What the rank keeps of the other nodes' pieces afterwards."""


def place(peers: Peers, pairing: Pairing, offer: Offer) -> tuple[Holding, Transfers]:
    """Return this rank's share of its node's blobs, and the transfers that give them a copy elsewhere."""
    team = peers.team
    pieces = team.ask(offer, partial(plans.share_out, team.ranks))
    own = Holding(set(plans.sizes_in(pieces)), pieces)
    outgoing = dict.fromkeys(pairing.targets, pieces)
    return own, negotiate(peers, own.blobs.union(offer.held), outgoing, pairing.sources)


def negotiate(
    peers: Peers,
    present: Collection[Digest],
    outgoing: Mapping[int, Pieces],
    sources: Iterable[int],
) -> Transfers:
    """Offer pieces to some ranks, hear the offers of ``sources``, and settle which blobs a node does not have yet.

    Args:
        present: the blobs that this rank holds, or is about to.
    """
    incoming: dict[int, Pieces] = peers.swap(outgoing, sources)
    pieces = {key: piece for offered in incoming.values() for key, piece in offered.items()}
    keeps, fetches = peers.team.ask((present, [*plans.sizes_in(pieces)]), plans.take_in)
    holding, receives = Holding(keeps | fetches, pieces), {}
    for source, offered in incoming.items():
        sizes = plans.sizes_in(offered)
        receives[source] = {digest: size for digest, size in sizes.items() if digest in fetches}
        fetches -= sizes.keys()
    sends = peers.swap({source: [*wanted] for source, wanted in receives.items()}, outgoing)
    return Transfers(sends, receives, holding)
