"""``Dataset``: what ``distroml.dataset`` returns."""

from __future__ import annotations

import copy
import hashlib
import math
import operator
import os
import threading
import warnings
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal, SupportsIndex

import numpy as np

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.index import Field
from distroml.runtime.datasets.order.keyed import Numbers
from distroml.runtime.datasets.order.mixing import shares_of
from distroml.runtime.datasets.order.permutation import Schedule
from distroml.runtime.datasets.reading import collating
from distroml.runtime.datasets.reading.batches import Batches, Collate
from distroml.runtime.datasets.reading.decoded import DecodedChunks
from distroml.runtime.datasets.reading.member import Member as Member
from distroml.runtime.datasets.reading.transforms import Transform, Transforms
from distroml.runtime.datasets.reading.typed_collate import TypedCollate
from distroml.runtime.datasets.schema import labels

WARN_AFTER_BYTES = 2 * 1024**3
WARN_AT_WASTE = 20
"""Reading by index is pointed out once it has fetched that much, and this many times what its samples take."""


class Dataset:
    """The samples of a registered dataset, or of a mix of several.

    ``batches`` reads them in the order that a job has: shuffled, and with each rank keeping to its own files. It is also
    a map-style dataset for any DataLoader. Ids count through the members of a mix, one after the other; weights count
    only in ``batches`` and in jobs.

    Args:
        classes: by field, the names by which labels are numbered; other names follow them. By default the members of a mix
            are numbered alike. False: each keeps its own numbers.

    Raises:
        InvalidDataset: there is no member, a weight is not positive, or the transform cannot be called.
    """

    def __init__(
        self,
        members: Sequence[Member],
        *,
        transform: Transform | None = None,
        seed: int = 0,
        classes: Mapping[str, Sequence[str]] | Literal[False] | None = None,
    ) -> None:
        _check(members)
        own = [labels.classes_of(one.index.summary) for one in members]
        self.classes = labels.chosen(own, classes)
        """By field, the name of each label: of image folders and of Hugging Face's ``ClassLabel``."""
        self.members = tuple(
            replace(one, renumbering=labels.renumbering(names, self.classes))
            for one, names in zip(members, own, strict=True)
        )
        self.seed = seed
        self.transforms = Transforms(() if transform is None else [transform])
        self.first_ids = np.cumsum([0, *(one.index.extent.samples for one in members)])
        """The id of each member's first sample, and then the number of all."""
        self.collate: Collate = TypedCollate(() if transform else members)
        """Joins samples into a batch, in the types of their fields; a transform may have changed those."""
        self._epoch = 0
        self._access: _RandomAccess | None = None

    @property
    def digest(self) -> str:
        """Names the contents, and for a mix the shares."""
        if len(self.members) == 1:
            return self.members[0].index.digest
        shares = shares_of([one.weight for one in self.members])
        parts = [f"{one.index.digest}*{shares[at]}" for at, one in enumerate(self.members)]
        return hashlib.sha256("+".join(parts).encode()).hexdigest()

    @property
    def fields(self) -> tuple[Field, ...]:
        """Those that all members have, before any transform."""
        first, *others = (one.index.summary.fields for one in self.members)
        names = [{field.name for field in fields} for fields in others]
        return tuple(field for field in first if all(field.name in some for some in names))

    def with_transform(self, transform: Transform) -> Dataset:
        """The same samples, passed through ``transform(sample)`` or ``transform(sample, seed, epoch, id)`` as well."""
        changed = copy.copy(self)
        changed.transforms = Transforms([*self.transforms.functions, transform])
        changed.collate = collating.collate
        return changed

    def with_classes(self, classes: Mapping[str, Sequence[str]] | Literal[False]) -> Dataset:
        """The same samples, with labels that are numbered as in ``classes``, such as those of the training data."""
        changed, other = copy.copy(self), Dataset(self.members, classes=classes)
        changed.members, changed.classes, changed._access = other.members, other.classes, None
        return changed

    def set_epoch(self, epoch: int) -> None:
        """The epoch that ``batches`` gives without ``epochs``, and that transforms see when samples are read by index."""
        self._epoch = epoch

    def batches(
        self,
        batch_size: int,
        *,
        rank: int | None = None,
        world_size: int | None = None,
        start: int = 0,
        epochs: int | None = None,
        seed: int | None = None,
        drop_last: bool = False,
        collate: Collate = collating.collate,
        workers: int = 0,
    ) -> Batches:
        """This rank's share of each batch. The batches are the same on any number of ranks.

        Args:
            batch_size: samples of all ranks together.
            rank: by default ``$RANK``, and ``world_size`` ``$WORLD_SIZE``.
            start: steps that are done, those of earlier epochs included. Nothing before them is read.
            epochs: passes over the dataset, from step 0. By default only the epoch of ``set_epoch`` is read.
            seed: by default the dataset's.
            workers: processes that decode and transform; 0: this one does.
        """
        return Batches(
            self,
            Schedule(len(self), batch_size, drop_last),
            rank=rank,
            world_size=world_size,
            start=start,
            epochs=range(self._epoch, self._epoch + 1) if epochs is None else range(epochs),
            seed=self.seed if seed is None else seed,
            collate=self.collate if collate is collating.collate else collate,
            workers=workers,
        )

    def batch(self, ids: Sequence[int] | Numbers) -> Any:
        """The samples with these ids, joined."""
        return self.collate(self.__getitems__(ids))

    def __len__(self) -> int:
        return int(self.first_ids[-1])

    def __getitem__(self, index: SupportsIndex | slice) -> Any:
        if isinstance(index, slice):
            return self.__getitems__(range(len(self))[index])
        if isinstance(index, str):
            raise TypeError(f"A dataset is read by number, as in dataset[0][{index!r}].")
        return self.__getitems__([operator.index(index)])[0]

    def __getitems__(self, ids: Sequence[int] | Numbers) -> list[Any]:
        wanted, count = np.asarray(ids, dtype=np.int64), len(self)
        if len(outside := wanted[(wanted < -count) | (wanted >= count)]):
            raise IndexError(f"{self!r} has no sample {outside[0]}")
        wanted = self.ids_at(wanted % count)
        if self._access is None or self._access.pid != os.getpid():
            self._access = _RandomAccess(self)
        samples = self._access.read(wanted)
        return self.transforms.apply(
            samples, self.seed, [self._epoch] * len(samples), wanted.tolist()
        )

    def ids_at(self, indices: Numbers) -> Numbers:
        """Return the ids of the samples at these indices. The two differ only in a part of a split."""
        return indices

    def __iter__(self) -> Iterator[Any]:
        return (self[number] for number in range(len(self)))

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_access": None}

    def __repr__(self) -> str:
        return f"<dataset {' + '.join(one.name for one in self.members)}: {len(self):,} samples>"


class _RandomAccess:
    """Samples by id, from the chunks that one process has used last."""

    def __init__(self, dataset: Dataset) -> None:
        self.pid = os.getpid()
        self._chunks = DecodedChunks(dataset.members)
        size_bytes = sum(one.index.extent.size_bytes for one in dataset.members)
        self._sample_bytes = size_bytes / len(dataset)
        self._used_bytes = 0.0
        self._turn = threading.Lock()

    def read(self, ids: Numbers) -> list[Any]:
        wanted, rows = (one.tolist() for one in self._chunks.find(ids))
        with self._turn:
            try:
                chunks = self._chunks.get(wanted)
            finally:
                self._chunks.release(wanted)
            self._watch_waste(len(ids))
        return [chunk[row] for chunk, row in zip(chunks, rows, strict=True)]

    def _watch_waste(self, samples: int) -> None:
        self._used_bytes += samples * self._sample_bytes
        if self._chunks.fetched_bytes > max(WARN_AFTER_BYTES, WARN_AT_WASTE * self._used_bytes):
            self._used_bytes = math.inf
            warnings.warn(
                "This dataset is read at random by index, which fetches a whole chunk for each sample. Its batches() "
                "shuffles too, and fetches each chunk once.",
                stacklevel=4,
            )


def _check(members: Sequence[Member]) -> None:
    if not members:
        raise InvalidDataset("A mix needs at least one dataset.")
    for one in members:
        if not 0 < one.weight < math.inf:
            raise InvalidDataset(f"The weight of {one.name} must be above 0, not {one.weight}.")
        if one.index.extent.samples == 0:
            raise InvalidDataset(f"{one.name} has no sample.")
