"""Fetches blobs of the old ranks, or parts of them, from the new ranks whose nodes hold them."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple, TypeVar

import torch
from torch import Tensor

from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.script.inside.restore.rollback.network.peers import Peers, union
from distroml.runtime.script.inside.restore.rollback.plans import Digest, PieceKey
from distroml.runtime.script.inside.restore.rollback.snapshots import Snapshots

K = TypeVar("K")
V = TypeVar("V")


class Want(NamedTuple):
    """Some bytes of an old rank's blob."""

    rank: int
    digest: Digest
    region: Region
    """Their place in the blob, whose last dimension is the bytes of an element."""


class _Contacts(NamedTuple):
    holders: dict[int, list[PieceKey]]
    """The ranks to ask, each with its pieces."""
    askers: list[int]


class Transfer:
    """One new rank's access to the blobs of a snapshot of other ranks. All ranks make the same calls."""

    def __init__(self, snapshots: Snapshots, peers: Peers) -> None:
        self._snapshots, self._peers = snapshots, peers
        self._pieces = snapshots.whole_pieces()

    def outlines(self, ranks: Collection[int]) -> dict[int, Tensor]:
        """Return the outlines of some old ranks."""
        own = {
            rank: (digest, piece.sizes[digest])
            for piece in self._pieces.values()
            for rank, (digest, _) in piece.outlines.items()
        }
        found = self._peers.ask((own, ranks), _looked_up)
        self.bring({digest: (rank, size) for rank, (digest, size) in found.items()})
        find = self._snapshots.finder()
        return {rank: find(digest) for rank, (digest, _) in found.items()}

    def bring_unlisted(self, rank: int, digests: Collection[Digest]) -> None:
        """Do what ``bring`` does for a few blobs of an old rank whose sizes its outline does not list."""
        wanted = self._peers.agree({*digests}, union)
        own = {key: piece.sizes[key] for piece in self._pieces.values() for key in wanted & piece.sizes.keys()}  # fmt: skip
        sizes = self._peers.ask((own, digests), _looked_up)
        self.bring({digest: (rank, sizes[digest]) for digest in digests})

    def bring(self, blobs: Mapping[Digest, tuple[int, int]]) -> None:
        """Have whole blobs on this node, each once. Each comes with an old rank that has it, and its size."""
        present = self._snapshots.on_node()
        lacking = {digest: size for digest, (_, size) in blobs.items() if digest not in present}
        own = self._peers.team.ask(lacking, _divided)
        with self._snapshots.receiving(own) as buffers:
            self._fetch(
                [
                    (Want(blobs[digest][0], digest, Region.whole([size])), buffers[digest])
                    for digest, size in own.items()
                ]
            )

    def fill(self, wants: Sequence[tuple[Want, Tensor]]) -> None:
        """Copy parts of blobs into tensors of bytes."""
        present, find = self._snapshots.on_node(), self._snapshots.finder()
        self._fetch([(want, target) for want, target in wants if want.digest not in present])
        for want, target in wants:
            if want.digest in present:
                target.copy_(_cut(find(want.digest), want.region))

    def _fetch(self, wants: Sequence[tuple[Want, Tensor]]) -> None:
        peers, find = self._peers, self._snapshots.finder()
        by_rank: dict[int, list[int]] = defaultdict(list)
        for at, (want, _) in enumerate(wants):
            by_rank[want.rank].append(at)
        holders, askers = peers.ask(([*self._pieces], {*by_rank}), _introduced)
        questions = {
            holder: [
                (key, {at: wants[at][0] for rank in key[1] for at in by_rank.get(rank, ())})
                for key in keys
            ]
            for holder, keys in holders.items()
        }
        # An old rank's pieces have no blob in common, so one holder answers each want.
        served = {
            asker: {
                at: want
                for key, asked in question
                for at, want in asked.items()
                if want.digest in self._pieces[key].sizes
            }
            for asker, question in peers.swap(questions, askers).items()
        }
        coming = peers.swap({asker: [*answers] for asker, answers in served.items()}, holders)
        assert sorted(at for ats in coming.values() for at in ats) == [*range(len(wants))]
        landings = [target.contiguous() for _, target in wants]
        peers.move(
            {
                asker: [_memory(_cut(find(want.digest), want.region)) for want in answers.values()]
                for asker, answers in served.items()
            },
            {holder: [_memory(landings[at]) for at in ats] for holder, ats in coming.items()},
        )
        for (_, target), landing in zip(wants, landings, strict=True):
            if landing is not target:
                target.copy_(landing)


def _looked_up(rows: Sequence[tuple[Mapping[K, V], Collection[K]]]) -> list[dict[K, V]]:
    """Answer each rank's keys, given what all ranks know and ask."""
    known = {key: value for own, _ in rows for key, value in own.items()}
    return [{key: known[key] for key in wanted} for _, wanted in rows]


def _divided(requests: Sequence[Mapping[Digest, int]]) -> list[dict[Digest, int]]:
    """Have each blob fetched by one of the ranks of a node that lack it, so that they fetch about as much."""
    shares, load = [dict[Digest, int]() for _ in requests], Counter[int]()
    for digest, size in {key: size for asked in requests for key, size in asked.items()}.items():
        at = min((at for at, asked in enumerate(requests) if digest in asked), key=load.__getitem__)
        shares[at][digest] = size
        load[at] += size
    return shares


def _introduced(rows: Sequence[tuple[list[PieceKey], set[int]]]) -> list[_Contacts]:
    """Give each rank a holder of every piece of the old ranks that it wants, given all ranks' pieces and wishes."""
    holders: dict[PieceKey, list[int]] = defaultdict(list)
    keys_of: dict[int, set[PieceKey]] = defaultdict(set)
    for rank, (keys, _) in enumerate(rows):
        for key in keys:
            holders[key].append(rank)
            for user in key[1]:
                keys_of[user].add(key)
    contacts, load = [_Contacts({}, []) for _ in rows], Counter[int]()
    for rank, (_, wanted) in enumerate(rows):
        for key in sorted({key for old in wanted for key in keys_of[old]}):
            if rank not in holders[key]:  # or its node has all blobs of that piece
                holder = min(holders[key], key=load.__getitem__)
                if holder not in contacts[rank].holders:
                    contacts[holder].askers.append(rank)
                contacts[rank].holders.setdefault(holder, []).append(key)
                load[holder] += 1
    return contacts


def _cut(blob: Tensor, region: Region) -> Tensor:
    return blob.view(region.shape)[region.index]


def _memory(data: Tensor) -> memoryview:
    assert data.dtype is torch.uint8
    return memoryview(data.contiguous().view(-1).numpy())
