"""Pure planning for memory snapshots: where blobs are stored, which to resume from, and the interval.

Blobs are content-addressed, so data that is identical across ranks or unchanged is deduplicated without special rules.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec import Struct

COST_SHARE: Final = 0.03
"""The share of the run time that snapshots may take, unless the script sets their interval."""
_ROUND_INTERVALS: Final = tuple(
    digit * 10**power for power in range(7) for digit in (1, 2, 3, 5, 7)
)

Digest = bytes
Blobs = dict[Digest, tuple[int, int]]
"""The size of each blob and a bitmask of the ranks whose state includes it, by digest."""


class Seat(Struct, frozen=True, kw_only=True):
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


class Label(NamedTuple):
    """The identifier of a memory snapshot. Later snapshots sort higher."""

    generation: int
    step: int
    outlines: tuple[Digest, ...]
    """The digest of each rank's outline, the blob that describes its state."""
    blob_count: int


class Offer(NamedTuple):
    """A rank's blobs and free memory, from which a new memory snapshot is planned."""

    sizes: dict[Digest, int]
    """The size of each blob of the rank's state, starting with the manifest that describes the others."""
    held: Collection[Digest]
    """The blobs that the rank's in-memory file already holds."""
    room_bytes: int
    """The free memory on the rank's node."""
    reusable_bytes: int = 0
    """The reusable space within the rank's in-memory file."""
    frozen: Collection[Digest] = ()
    """The blobs that are not expected to change."""


class Move(NamedTuple):
    """A blob that one rank sends to another."""

    digest: Digest
    source: int
    target: int


class Plan(NamedTuple):
    """The blobs that each rank stores for a memory snapshot, and the transfers between ranks.

    A rank copies from its own state the blobs that it neither holds already nor receives.
    """

    kept: list[Blobs]
    moves: list[Move]
    blob_count: int


def plan_snapshot(offers: Sequence[Offer], seat: Seat) -> Plan:
    """Plan to store each blob once on every node that uses it, and in a second failure domain if possible."""
    users: dict[Digest, list[int]] = defaultdict(list)
    holders: dict[tuple[Digest, int], int] = {}
    for rank, offer in enumerate(offers):
        for digest in offer.sizes:
            users[digest].append(rank)
        holders.update(((digest, seat.nodes[rank]), rank) for digest in offer.held)
    plan, load = Plan([{} for _ in offers], [], len(users)), Counter[int]()
    for digest, ranks in users.items():
        blob = offers[ranks[0]].sizes[digest], sum(1 << rank for rank in ranks)
        keepers = [
            holders.get((digest, node), min(team, key=load.__getitem__))
            for node, team in _by_node(ranks, seat).items()
        ]
        buddy = seat.buddies[keepers[0]]
        if seat.domains[buddy] != seat.domains[ranks[0]] and _in_one_domain(ranks, seat):
            keepers.append(holders.get((digest, seat.nodes[buddy]), buddy))
            if (digest, seat.nodes[buddy]) not in holders:
                plan.moves.append(Move(digest, keepers[0], buddy))
        for rank in keepers:
            plan.kept[rank][digest] = blob
            load[rank] += blob[0]
    return plan


def shortage(offers: Sequence[Offer], plan: Plan, seat: Seat) -> tuple[int, int] | None:
    """Return (needed, free) bytes for a node with too little memory for the plan, or None.

    A snapshot is written next to the previous one, so changing data needs room twice.
    """
    frozen = {digest for offer in offers for digest in offer.frozen}
    needed: Counter[int] = Counter()
    for rank, (offer, assigned) in enumerate(zip(offers, plan.kept, strict=True)):
        new = {digest: size for digest, (size, _) in assigned.items() if digest not in offer.held}
        second = (
            0 if offer.held else sum(size for digest, size in new.items() if digest not in frozen)
        )
        needed[seat.nodes[rank]] += max(0, sum(new.values()) + second - offer.reusable_bytes)
    rooms = (
        (needed[node], offer.room_bytes) for node, offer in zip(seat.nodes, offers, strict=True)
    )
    return next(((need, room) for need, room in rooms if need > max(0, room)), None)


def newest_whole(holdings: Sequence[Mapping[Label, Blobs]]) -> Label | None:
    """Return the newest snapshot that is complete across the ranks and has their world size, or None."""
    for label in sorted({label for snapshots in holdings for label in snapshots}, reverse=True):
        digests = {digest for snapshots in holdings for digest in snapshots.get(label, ())}
        if len(digests) == label.blob_count and len(label.outlines) == len(holdings):
            return label
    return None


def plan_recovery(held: Sequence[Blobs], seat: Seat) -> Plan:
    """Plan the transfers that bring each blob of a snapshot to the nodes that now run the ranks needing it."""
    holders: dict[Digest, list[int]] = defaultdict(list)
    for rank, blobs in enumerate(held):
        for digest in blobs:
            holders[digest].append(rank)
    plan, load = Plan([dict(rank_blobs) for rank_blobs in held], [], len(holders)), Counter[int]()
    for digest, sources in holders.items():
        size, bits = blob = held[sources[0]][digest]
        teams = _by_node([rank for rank in range(len(held)) if bits >> rank & 1], seat)
        for node in sorted(teams.keys() - {seat.nodes[rank] for rank in sources}):
            source, target = (min(ranks, key=load.__getitem__) for ranks in (sources, teams[node]))
            plan.moves.append(Move(digest, source, target))
            plan.kept[target][digest] = blob
            load.update({source: size, target: size})
    return plan


def interval(cost_s: float, step_s: float, present: int) -> int:
    """Return a round number of steps between memory snapshots that keeps their cost within ``COST_SHARE``.

    The current interval, ``present``, is lowered only by half or more, so that timing noise does not keep changing it.
    """
    least = math.ceil(cost_s / (COST_SHARE * max(step_s, 1e-6)))
    wanted = next((steps for steps in _ROUND_INTERVALS if steps >= least), _ROUND_INTERVALS[-1])
    return present if present / 2 < wanted <= present else wanted


def _by_node(ranks: Sequence[int], seat: Seat) -> dict[int, list[int]]:
    teams: dict[int, list[int]] = defaultdict(list)
    for rank in ranks:
        teams[seat.nodes[rank]].append(rank)
    return teams


def _in_one_domain(ranks: Sequence[int], seat: Seat) -> bool:
    return len({seat.domains[rank] for rank in ranks}) == 1
