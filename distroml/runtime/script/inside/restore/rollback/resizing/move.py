"""Brings a new rank its part of a snapshot that another number of ranks has taken."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.script.inside.restore.rollback import plans
from distroml.runtime.script.inside.restore.rollback.blobs.layout import Layout, Role
from distroml.runtime.script.inside.restore.rollback.blobs.tensors import (
    LEFT_OUT,
    Outline,
    Resharded,
    State,
    decoded,
    stored_tensor,
)
from distroml.runtime.script.inside.restore.rollback.network.peers import Peers
from distroml.runtime.script.inside.restore.rollback.resizing import descriptions, shards
from distroml.runtime.script.inside.restore.rollback.resizing.shards import Plan, Side
from distroml.runtime.script.inside.restore.rollback.resizing.transfer import Transfer, Want
from distroml.runtime.script.inside.restore.rollback.snapshots import Snapshots
from distroml.runtime.script.inside.state.capture import pickling


class _OldRank(NamedTuple):
    outline: Outline
    layout: Layout


class Move:
    """One new rank's way to its part of the selected snapshot, which stays as it is. All ranks make the same calls."""

    def __init__(self, snapshots: Snapshots, peers: Peers, old_ranks: int) -> None:
        self._snapshots, self._rank, self._transfer = snapshots, peers.rank, Transfer(snapshots, peers)  # fmt: skip
        self.predecessor = plans.predecessor_of(peers.rank, old_ranks)
        surveyed = plans.old_ranks_of(peers.rank, len(peers.ranks), old_ranks)
        blobs = self._transfer.outlines({self.predecessor, *surveyed})
        outlines = {rank: decoded(blob) for rank, blob in blobs.items()}
        self.outline = outlines[self.predecessor]
        self.description = descriptions.description_in(self.outline)
        self.positions = [pickling.loads(outlines[rank].position)[0] for rank in surveyed]
        """The positions of this rank's share of the old ranks."""
        own = [descriptions.survey_of(rank, outlines[rank]) for rank in surveyed]
        self.survey = peers.agree(descriptions.merged(own), descriptions.merged)

    def blobs_of_start(self) -> list[Tensor]:
        """Return the blobs that describe the predecessor's script."""
        digests = pickling.loads(self.outline.position)[2]
        self._transfer.bring_unlisted(self.predecessor, digests)
        return [*map(self._snapshots.finder(), digests)]

    def plan(self, state: State) -> dict[Role, Plan]:
        """Plan this rank's DTensors. It involves no other rank, and raises ``DistroMLError`` if one does not fit."""
        layout, shapes = state.layout_like(self.outline.parameters)
        old = Side(self.predecessor, self.description.layout, [shape for *_, shape in self.outline.tensors])  # fmt: skip
        return shards.plan(old, Side(self._rank, layout, shapes), self.outline.parameters)

    def fetch(self, planned: Mapping[Role, Plan]) -> Resharded:
        """Return this rank's tensors. It fetches only the elements of its own shards, and the others once for its node."""
        outline, roles = self.outline, self.description.layout.tensors
        # A gradient that the script has dropped is in no pickle.
        numbers = {roles[role][0]: role for role in planned if outline.tensors[roles[role][0]][0] != LEFT_OUT}  # fmt: skip
        holders = {part.rank for role in numbers.values() for part in planned[role].parts}
        old = {rank: _old_rank(blob) for rank, blob in self._transfer.outlines(holders).items()}
        self._transfer.bring(
            {
                digest: (self.predecessor, size)
                for number, (digest, dtype, shape) in enumerate(outline.tensors)
                if number not in numbers and (size := Region.whole(shape).numel * dtype.itemsize)
            }
        )
        find, tensors, wants = self._snapshots.finder(), [], []
        for number, entry in enumerate(outline.tensors):
            if (role := numbers.get(number)) is None:
                tensors.append(stored_tensor(entry, find))
                continue
            tensors.append(tensor := torch.empty(planned[role].shape, dtype=entry[1], device="cpu"))
            wants += _wants_of(role, planned[role], tensor, old)
        self._transfer.fill(wants)
        shardings = {number: planned[role].sharding for number, role in numbers.items()}
        return Resharded(outline, tensors, shardings)


def _old_rank(blob: Tensor) -> _OldRank:
    outline = decoded(blob)
    return _OldRank(outline, descriptions.description_in(outline).layout)


def _wants_of(role: Role, plan: Plan, tensor: Tensor, old: Mapping[int, _OldRank]) -> list[tuple[Want, Tensor]]:  # fmt: skip
    """Return the bytes that fill a tensor. A gradient that an old rank lacks is zero there."""
    size, wants = tensor.element_size(), []
    for part in plan.parts:
        outline, layout = old[part.rank]
        target = tensor.view(-1).view(torch.uint8).view(*plan.shape, size)[part.target.index]
        if role in layout.tensors and (digest := outline.tensors[layout.tensors[role][0]][0]):
            source = part.source
            region = Region((*source.shape, size), (*source.offsets, 0), (*source.sizes, size))
            wants.append((Want(part.rank, digest, region), target))
        else:
            target.zero_()
    return wants
