"""The ``Dataset`` class that ``distroml.dataset`` returns."""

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
"""The ratio of fetched to used bytes above which random access warns, once it has fetched ``WARN_AFTER_BYTES``."""


class Dataset:
    """The samples of a registered dataset, or of a mix of several datasets.

    ``batches`` reads them in the same order as a job: shuffled, with each rank reading its own files. The object is
    also a map-style dataset for any DataLoader. In a mix, sample ids run through the members in sequence, and weights
    apply only in ``batches`` and in jobs. Access by index suits evaluation and small datasets: above 256 MiB, it fetches
    a whole chunk for most samples.

    A field has the same type in every batch: int64 for integers, and float32 for floats unless a cast says otherwise.
    Arrays keep their type. A field is a list if it holds text or bytes, or if the batch has nulls or differing shapes in
    it. With a transform, the values that it returns decide.

    Args:
        classes: the class names of each label field, in label order; any other classes are numbered after them. By
            default, all members of a mix share one numbering. With False, each member keeps its own.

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
        member_classes = [labels.classes_of(member.index.summary) for member in members]
        self.classes = labels.chosen(member_classes, classes)
        """The class names of each label field, from image folders or Hugging Face's ``ClassLabel``."""
        self.members = tuple(
            replace(member, renumbering=labels.renumbering(names, self.classes))
            for member, names in zip(members, member_classes, strict=True)
        )
        self.seed = seed
        self.transforms = Transforms(() if transform is None else [transform])
        self.first_ids = np.cumsum([0, *(member.index.extent.samples for member in members)])
        """The id of each member's first sample, followed by the total number of samples."""
        self.collate: Collate = TypedCollate(() if transform else members)
        """The function that combines samples into a batch, using the fields' types unless a transform is set."""
        self._epoch = 0
        self._access: _RandomAccess | None = None

    @property
    def digest(self) -> str:
        """A hash that identifies the dataset's contents and, for a mix, its proportions."""
        if len(self.members) == 1:
            return self.members[0].index.digest
        shares = shares_of([member.weight for member in self.members])
        parts = [f"{member.index.digest}*{shares[at]}" for at, member in enumerate(self.members)]
        return hashlib.sha256("+".join(parts).encode()).hexdigest()

    @property
    def fields(self) -> tuple[Field, ...]:
        """The fields that all members have in common, before any transform."""
        first, *others = (member.index.summary.fields for member in self.members)
        names = [{field.name for field in fields} for fields in others]
        return tuple(field for field in first if all(field.name in other for other in names))

    def with_transform(self, transform: Transform) -> Dataset:
        """Return a copy that also applies ``transform(sample)`` or ``transform(sample, seed, epoch, id)``."""
        changed = copy.copy(self)
        changed.transforms = Transforms([*self.transforms.functions, transform])
        changed.collate = collating.collate
        return changed

    def with_classes(self, classes: Mapping[str, Sequence[str]] | Literal[False]) -> Dataset:
        """Return a copy whose labels are numbered as in ``classes``, for example to match the training data."""
        changed, other = copy.copy(self), Dataset(self.members, classes=classes)
        changed.members, changed.classes, changed._access = other.members, other.classes, None
        return changed

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch that ``batches`` reads by default, and that transforms receive when samples are read by index."""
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
        """Return an iterable over this rank's share of each batch.

        The global batches are the same for any number of ranks.

        Args:
            batch_size: the number of samples per step, summed over all ranks.
            rank: this process's rank. Defaults to ``$RANK``.
            world_size: the number of ranks. Defaults to ``$WORLD_SIZE``.
            start: the number of completed steps, including earlier epochs. Their samples are not read.
            epochs: the number of passes, counted from step 0. By default, only the epoch from ``set_epoch`` is read.
            seed: the seed for shuffling and transforms. Defaults to the dataset's seed.
            drop_last: whether to drop an epoch's last batch if it is incomplete.
            collate: the function that combines a list of samples into a batch.
            workers: the number of subprocesses that decode and transform samples. With 0, this process does.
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
        """Read the samples with the given ids and collate them into a batch."""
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
        """Map indices to sample ids. The two differ only in the parts created by a holdout split."""
        return indices

    def __iter__(self) -> Iterator[Any]:
        return (self[number] for number in range(len(self)))

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_access": None}

    def __repr__(self) -> str:
        return (
            f"<dataset {' + '.join(member.name for member in self.members)}: {len(self):,} samples>"
        )


class _RandomAccess:
    """Reads samples by id, through a per-process cache of recently used chunks."""

    def __init__(self, dataset: Dataset) -> None:
        self.pid = os.getpid()
        self._chunks = DecodedChunks(dataset.members)
        size_bytes = sum(member.index.extent.size_bytes for member in dataset.members)
        self._sample_bytes = size_bytes / len(dataset)
        self._used_bytes = 0.0
        self._turn = threading.Lock()

    def read(self, ids: Numbers) -> list[Any]:
        keys, rows = (array.tolist() for array in self._chunks.find(ids))
        with self._turn:
            try:
                chunks = self._chunks.get(keys)
            finally:
                self._chunks.release(keys)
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
    for member in members:
        if not 0 < member.weight < math.inf:
            raise InvalidDataset(
                f"The weight of {member.name} must be above 0, not {member.weight}."
            )
        if member.index.extent.samples == 0:
            raise InvalidDataset(f"{member.name} has no sample.")
