"""Pure planning for memory snapshots: where blobs are stored, which to resume from, and the interval.

Blobs are content-addressed, so data that is identical across ranks or unchanged is deduplicated without special rules.
Only the ranks of one node, or a rank and its buddy, compare blobs. Plans for all ranks deal in pieces, of which a rank
has few.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple, TypeVar

from msgspec import Struct

from distroml.model.layout.obstacles import Obstacle

COST_SHARE: Final = 0.015
"""The share of the run time that snapshots may take, unless the script sets their interval.

It is half of the 3% that a protected step may cost, because following the data costs something in each step too.
"""
_ROUND_INTERVALS: Final[tuple[int, ...]] = tuple(
    digit * 10**power for power in range(7) for digit in (1, 2, 3, 5, 7)
)

K = TypeVar("K", bound=Hashable)
Digest = bytes
PieceKey = tuple[int, tuple[int, ...]]
"""The rank that first stored a piece, and the ranks whose state includes its blobs."""


class RankInfo(Struct, frozen=True, kw_only=True):
    """A rank's identity and its generation's topology, as needed to place memory snapshots."""

    generation: int
    rank: int
    host: str
    store: str
    """``host:port`` of torch's store; empty if no worker hosts it."""
    nodes: tuple[int, ...]
    """The node number of each rank."""
    domains: tuple[int, ...]
    """The failure domain number of each rank. A domain is a node, unless the job spans racks or zones."""
    buddies: tuple[int, ...]
    """The backup rank of each rank, which stores a copy of the blobs that only one failure domain has."""
    failed_at_start: bool = False
    """Whether a script of the generation before failed by itself, and before its first step."""
    has_raised: bool = False
    """Whether one failed by itself at any point."""
    failed_again: bool = False
    """Whether one failed with the error of the failure before, and at no later step."""
    has_save: bool = False
    """Whether the script is known to have made a save of its own."""
    given_up: Obstacle | None = None
    """Why a recovery in place was given up just before this generation, if one was."""
    may_repeat: bool = False
    """Whether the ranks may go back to their snapshot if their weights are spoiled."""


class Label(NamedTuple):
    """The identifier of a memory snapshot. Later snapshots sort higher."""

    generation: int
    serial: int
    step: int
    rank_count: int
    piece_count: int


class Attempt(NamedTuple):
    """The part of a snapshot's ``Label`` that is known before its pieces are."""

    generation: int
    serial: int
    step: int


class Piece(NamedTuple):
    """The blobs that one rank stores for the same users. A node has a piece if its arenas together hold the blobs."""

    sizes: dict[Digest, int]
    outlines: dict[int, tuple[Digest, int]]
    """The blobs among them that describe a rank's state, by rank, each with the number of all the rank's blobs."""
    frozen: set[Digest]


Pieces = dict[PieceKey, Piece]


class Holding(NamedTuple):
    """What one arena has of a memory snapshot."""

    blobs: set[Digest]
    pieces: Pieces
    """The pieces that it reports after a restart. Some of their blobs may be in the node's other arenas."""


class Offer(NamedTuple):
    """A rank's blobs, from which its node's part of a new memory snapshot is planned."""

    sizes: dict[Digest, int]
    """The size of each blob of the rank's state, starting with the outline."""
    held: Collection[Digest] = ()
    """The blobs that the rank's arena already holds."""
    copied: Collection[Digest] = ()
    """The blobs that the rank copies in any case."""
    frozen: Collection[Digest] = ()
    """The blobs that are not expected to change."""


class Pairing(NamedTuple):
    """The ranks that a rank sends its pieces to, and those that send theirs to it."""

    targets: list[int]
    sources: list[int]


class Recovery(NamedTuple):
    """A rank's part in bringing the pieces of a snapshot to the nodes that now run their users."""

    label: Label | None
    sends: dict[int, list[PieceKey]]
    sources: list[int]


def pair(rank_info: RankInfo, fingerprints: Sequence[Hashable]) -> list[Pairing]:
    """Give each rank a buddy in another failure domain, if possible one whose weights have the same fingerprint.

    Such a buddy has most blobs already, so they are neither sent nor stored again.
    """
    buddies, domains = list(rank_info.buddies), rank_info.domains
    for twins in _grouped(range(len(buddies)), fingerprints).values():
        groups = sorted(_grouped(twins, domains).values(), key=len, reverse=True)
        ring, shift = [rank for group in groups for rank in group], len(groups[0])
        for index, rank in enumerate(ring if len(groups) > 1 else ()):
            if fingerprints[buddies[rank]] != fingerprints[rank]:
                # The largest domain comes first, and may have more ranks than all others.
                ahead = shift + (index % (len(ring) - shift) if index < shift else index)
                buddies[rank] = ring[ahead % len(ring)]
    pairings = [Pairing([], []) for _ in buddies]
    for rank, buddy in enumerate(buddies):
        if domains[buddy] != domains[rank]:
            pairings[rank].targets.append(buddy)
            pairings[buddy].sources.append(rank)
    return pairings


def share_out(team: Sequence[int], offers: Sequence[Offer]) -> list[Pieces]:
    """Divide the blobs of one node's ranks among them, so that each is stored once."""
    offered = dict(zip(team, offers, strict=True))
    users: dict[Digest, list[int]] = defaultdict(list)
    keepers: dict[Digest, int] = {}
    for rank, offer in offered.items():
        for digest in offer.sizes:
            users[digest].append(rank)
        keepers.update(dict.fromkeys(offer.copied, rank))
    for rank, offer in offered.items():
        keepers.update(dict.fromkeys(offer.held, rank))
    outlines = {rank: next(iter(offer.sizes)) for rank, offer in offered.items()}
    frozen = {digest for offer in offers for digest in offer.frozen}
    shares: dict[int, Pieces] = {rank: {} for rank in team}
    load = dict.fromkeys(team, 0)
    for digest, ranks in users.items():
        keeper = keepers[digest] if digest in keepers else min(ranks, key=load.__getitem__)
        if (piece := shares[keeper].get(key := (keeper, tuple(ranks)))) is None:
            piece = shares[keeper][key] = Piece({}, {}, set())
        piece.sizes[digest] = offered[ranks[0]].sizes[digest]
        for rank in ranks:
            if outlines[rank] == digest:
                piece.outlines[rank] = digest, len(offered[rank].sizes)
        if digest in frozen:
            piece.frozen.add(digest)
        load[keeper] += piece.sizes[digest]
    return list(shares.values())


def share_out_parts(parts: Sequence[Mapping[int, Offer]]) -> list[Pieces]:
    """Do what ``share_out`` does for a node whose ranks each offer the blobs of any number of a snapshot's ranks."""
    offers = {rank: offer for part in parts for rank, offer in part.items()}
    shares = dict(zip(offers, share_out([*offers], [*offers.values()]), strict=True))
    return [{key: piece for rank in part for key, piece in shares[rank].items()} for part in parts]


def old_ranks_of(rank: int, rank_count: int, old_count: int) -> list[int]:
    """Return a rank's share of the ranks of a snapshot. Their shards mostly overlap its own."""
    first, end = (-(-own * old_count // rank_count) for own in (rank, rank + 1))
    return list(range(first, end))


def predecessor_of(rank: int, old_count: int) -> int:
    """Return the old rank whose variables a rank goes on with. An extra rank avoids rank 0, which has further duties."""
    return rank if rank < old_count else min(old_count - 1, 1 + rank % max(1, old_count - 1))


def take_in(
    requests: Sequence[tuple[Collection[Digest], Collection[Digest]]],
) -> list[tuple[set[Digest], set[Digest]]]:
    """Decide which rank of a node stores each blob that other nodes offer.

    Args:
        requests: for each rank, the blobs that it has and those that it is offered.

    Returns:
        For each rank, the blobs that it has and must keep, and those that it must fetch.
    """
    homes = {digest: index for index, (present, _) in enumerate(requests) for digest in present}
    answers = [(set[Digest](), set[Digest]()) for _ in requests]
    fetched = set[Digest]()
    for (_, offered), (_, fetches) in zip(requests, answers, strict=True):
        for digest in offered:
            if digest in homes:
                answers[homes[digest]][0].add(digest)
            elif digest not in fetched:
                fetched.add(digest)
                fetches.add(digest)
    return answers


def sizes_in(pieces: Pieces) -> dict[Digest, int]:
    return {digest: size for piece in pieces.values() for digest, size in piece.sizes.items()}


def whole_pieces(arenas: Sequence[Mapping[Label, Holding]]) -> list[dict[Label, list[PieceKey]]]:
    """Return those pieces of each of a node's arenas whose blobs are all on the node, by snapshot."""
    blobs: dict[Label, set[Digest]] = defaultdict(set)
    for snapshots in arenas:
        for label, holding in snapshots.items():
            blobs[label] |= holding.blobs
    return [
        {
            label: [key for key, piece in pieces.items() if blobs[label].issuperset(piece.sizes)]
            for label, (_, pieces) in snapshots.items()
        }
        for snapshots in arenas
    ]


def whole_ranks(
    holdings: Sequence[Holding], ranks: Collection[int]
) -> dict[int, tuple[Digest, dict[Digest, int]]]:
    """Return the outline and the sizes of all blobs for each of the ``ranks`` of which a node has everything."""
    present = {digest for holding in holdings for digest in holding.blobs}
    outlines, sizes = dict[int, tuple[Digest, int]](), {rank: dict[Digest, int]() for rank in ranks}
    for (_, users), piece in (item for holding in holdings for item in holding.pieces.items()):
        outlines |= piece.outlines
        for rank in sizes.keys() & users:
            sizes[rank] |= piece.sizes
    return {
        rank: (outline, sizes[rank])
        for rank, (outline, count) in sorted(outlines.items())
        if rank in sizes and len(present & sizes[rank].keys()) == count
    }


def plan_recovery(
    nodes: Sequence[int],
    reports: Sequence[Mapping[Label, Collection[PieceKey]]],
    *,
    may_resize: bool = False,
) -> list[Recovery]:
    """Choose the newest snapshot that is whole and has as many ranks, and plan the transfers of its pieces.

    If the ranks ``may_resize``, a later step of another number of ranks wins. They fetch its blobs when they load it.

    Args:
        reports: each rank's result of ``whole_pieces``.
    """
    found: dict[Label, dict[PieceKey, list[int]]] = defaultdict(lambda: defaultdict(list))
    for rank, report in enumerate(reports):
        for listed, keys in report.items():
            for key in keys:
                found[listed][key].append(rank)
    whole = [at for at in found if at.piece_count == len(found[at])]
    label = max((at for at in whole if at.rank_count == len(nodes)), default=None)
    if may_resize and whole and (label is None or label.step != max(whole).step):
        label = max(whole)
    recoveries, load = [Recovery(label, {}, []) for _ in nodes], Counter[int]()
    for key, holders in found[label].items() if label and label.rank_count == len(nodes) else ():
        keeper, users = key
        teams = _grouped(users, nodes)
        for node in sorted(teams.keys() - {nodes[rank] for rank in holders}):
            source = min(holders, key=load.__getitem__)
            target = keeper if keeper in teams[node] else min(teams[node], key=load.__getitem__)
            if target not in recoveries[source].sends:
                recoveries[target].sources.append(source)
            recoveries[source].sends.setdefault(target, []).append(key)
            load.update((source, target))
    return recoveries


def interval(blocking_s: float, sending_s: float, step_s: float, present: int) -> int:
    """Return a round number of steps between memory snapshots.

    It keeps ``blocking_s`` within ``COST_SHARE``, and leaves between one and two times ``sending_s`` for the work in
    the background. The current interval, ``present``, is lowered only if it is twice what either needs, so that timing
    noise does not keep changing it.
    """
    step_s = max(step_s, 1e-6)
    affordable, sending = _round(blocking_s / (COST_SHARE * step_s)), sending_s / step_s
    wanted = max(affordable, _round(sending))
    is_close = present < 2 * affordable or present <= 2 * sending
    return present if wanted <= present and is_close else wanted


def _round(least: float) -> int:
    return next((steps for steps in _ROUND_INTERVALS if steps >= least), _ROUND_INTERVALS[-1])


def _grouped(ranks: Iterable[int], keys: Sequence[K]) -> dict[K, list[int]]:
    groups: dict[K, list[int]] = defaultdict(list)
    for rank in ranks:
        groups[keys[rank]].append(rank)
    return groups
