"""Splits a dataset into training and evaluation samples, without reading or copying any.

To hold out k samples, the dataset is divided into k nearly equal ranges, and a hash picks one sample from each. A
sorted file is therefore represented evenly, and the choice depends only on k and the dataset's size, not on a seed, the
workers or the job. Training results depend on this choice, so it must never change.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction
from itertools import accumulate, pairwise

import numpy as np

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.order.keyed import Numbers, hashed, key_of
from distroml.runtime.datasets.order.lanes import LaneOrder, Located
from distroml.runtime.datasets.reading.dataset import Dataset
from distroml.runtime.datasets.reading.member import Member

_METHOD = "holdout/1"


def split(dataset: Dataset, size: float) -> tuple[Dataset, Dataset]:
    """Return the training part and the held-out part of a dataset.

    Each dataset of a mix contributes held-out samples in proportion to its size.

    Args:
        size: the number of samples to hold out or, if below 1, the fraction, which is rounded up.

    Raises:
        InvalidDataset: a dataset would have no sample left to train on.
    """
    count = int(size) if size >= 1 else math.ceil(Fraction(str(size)) * len(dataset))
    sizes = [member.index.extent.samples for member in dataset.members]
    borders = [before * count // len(dataset) for before in accumulate(sizes, initial=0)]
    held = []
    for member, samples, (begin, end) in zip(
        dataset.members, sizes, pairwise(borders), strict=True
    ):
        if end - begin >= samples:
            raise InvalidDataset(
                f"Holding out {count:,} samples leaves none of the {samples:,} of {member.name} to train on."
            )
        held.append(spread_ids(end - begin, samples))
    return _Part(dataset, held, is_held_out=False), _Part(dataset, held, is_held_out=True)


def spread_ids(count: int, samples: int) -> Numbers:
    """Return ``count`` ascending ids, one from each of ``count`` nearly equal parts of ``range(samples)``."""
    numbers, stretches = np.arange(count + 1), max(1, count)
    length, extra = divmod(samples, stretches)
    borders = numbers * length + numbers * extra // stretches
    offsets = hashed(numbers[:-1], key_of(_METHOD)) % np.diff(borders).astype(np.uint64)
    ids: Numbers = borders[:-1] + offsets.astype(np.int64)
    return ids


class _Selection:
    """The held-out ids of a dataset, or all the others, numbered from 0. Only the held-out ones take memory."""

    def __init__(self, held: Numbers, *, is_held_out: bool) -> None:
        self._held, self._is_held_out = held, is_held_out
        self._others_before = held - np.arange(len(held))

    def ids(self, numbers: Numbers) -> Numbers:
        """Map positions within the selection to sample ids in the whole dataset."""
        if self._is_held_out:
            return self._held[numbers]
        return numbers + np.searchsorted(self._others_before, numbers, "right")

    def count_before(self, ids: Numbers) -> Numbers:
        """Return how many selected samples precede each of these ids."""
        held = np.searchsorted(self._held, ids)
        return held if self._is_held_out else ids - held


class _SelectedOrder(LaneOrder):
    """The sample order of one side of a holdout split. Chunks are preserved, so each rank still reads its own files."""

    def __init__(self, member: Member, selection: _Selection, seed: int) -> None:
        index = member.index
        rows = np.diff(selection.count_before(index.ids.before(np.arange(len(index.ids) + 1))))
        self._selection, self._chunks = selection, np.flatnonzero(rows)
        files = index.chunks["file"][self._chunks]
        super().__init__(
            rows[self._chunks], files, len(index.names), index.digest, seed, member.chosen_lanes
        )

    def locate(self, epoch: int, positions: Numbers) -> Located:
        numbers, chunks, reach = super().locate(epoch, positions)
        return Located(self._selection.ids(numbers), self._chunks[chunks], reach)

    def chunks_of_shard(self, shard: int, shards: int) -> Numbers:
        return self._chunks[super().chunks_of_shard(shard, shards)]


@dataclass(frozen=True, kw_only=True)
class _SelectedMember(Member):
    selection: _Selection

    def order(self, seed: int) -> LaneOrder:
        return _SelectedOrder(self, self.selection, seed)


class _Part(Dataset):
    """The training or held-out part of a dataset. Transforms and checkpoints see the original sample ids."""

    def __init__(self, whole: Dataset, held: Sequence[Numbers], *, is_held_out: bool) -> None:
        vars(self).update(vars(whole))
        ids = np.concatenate(
            [first + own for first, own in zip(whole.first_ids[:-1], held, strict=True)]
        )
        self._selection = _Selection(ids, is_held_out=is_held_out)
        self._count = len(ids) if is_held_out else len(whole) - len(ids)
        self._identity = f"{whole.digest} {_METHOD} {len(ids)} {is_held_out}"
        self.members = tuple(
            _SelectedMember(**vars(member), selection=_Selection(own, is_held_out=is_held_out))
            for member, own in zip(whole.members, held, strict=True)
        )

    @property
    def digest(self) -> str:
        return hashlib.sha256(self._identity.encode()).hexdigest()

    def __len__(self) -> int:
        return self._count

    def ids_at(self, indices: Numbers) -> Numbers:
        return self._selection.ids(indices)
