"""The interface of the training loop's batch sources, and the source for indexed datasets.

Batches are defined per logical shard, so their contents do not depend on which rank computes them. The other sources
are in ``loaded`` (the user's data loaders), ``streamed`` (data without an index or a length) and ``registered``
(registered datasets).
"""

from __future__ import annotations

import hashlib
import inspect
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol, runtime_checkable

import numpy as np
from torch.utils.data import ConcatDataset, DataLoader, Subset, default_collate
from torch.utils.data import Dataset as TorchDataset

from distroml.errors import DistroMLError
from distroml.model.reports import DataCursor
from distroml.runtime.checkpoint.format.data_position import DataPosition
from distroml.runtime.datasets.order.mixing import STAND_IN_SAMPLES
from distroml.runtime.datasets.order.permutation import Schedule
from distroml.runtime.training.batches.builtin import Synthetic, TensorPairs, Windows
from distroml.runtime.training.batches.collated import Collate, CollatedDataset
from distroml.runtime.training.batches.data_generators import read_seeded
from distroml.runtime.training.batches.ledger import NO_IDS, digest_ids
from distroml.runtime.training.batches.parts import Cutting
from distroml.runtime.training.batches.sample_order import Indices, SampleOrder
from distroml.runtime.training.communication.logical_shards import LogicalShards

_BUILT_IN = (Synthetic, TensorPairs, Windows)
"""The dataset types that use no randomness. Seeding for them would cost a small model several percent of a step."""


@runtime_checkable
class Dataset(Protocol):
    """Samples addressed by index. An optional ``digest`` string identifies the content and seeds the order.

    A dataset with ``__getitem__`` instead of ``batch`` (such as a torch map-style dataset) works too.
    """

    def __len__(self) -> int:
        """Return the number of samples, which must be equal on all ranks."""
        ...

    def batch(self, indices: Indices) -> Any:
        """Return the samples at int64 ``indices`` [n] as one batch, such as a pair (inputs, targets)."""
        ...


@dataclass(frozen=True)
class LocalBatch:
    """One logical shard of one global batch."""

    batch: Any
    samples: int
    """The number of samples, or 0 if ``batch`` is a placeholder that must not contribute to the step."""
    batch_samples: int
    """The number of samples in the global batch."""
    epoch: int
    ends_epoch: bool
    ids_digest: tuple[float, float] = NO_IDS
    """A hash of the sample ids (see ``ledger``)."""
    data_wait_s: float = 0.0
    """The time that this rank waited for registered datasets in this step."""
    shard: int | None = None
    """The logical shard that this batch belongs to, if it is computed in place of another one."""
    ids: Indices | None = field(default=None, compare=False)
    """The index of each sample in the dataset, if it has one."""


class Ranks(Protocol):
    """The members of ``Dist`` that a batch source uses: this rank's logical shards and an all-gather."""

    @property
    def shards(self) -> LogicalShards: ...

    def all_gather(self, values: Sequence[float]) -> list[list[float]]: ...


class BatchSource(Protocol):
    """A provider of the batch for any step. Steps count from 0 and are usually requested in order."""

    digest: str
    """An identifier of the data, which ranks compare to detect that their copies differ."""
    batches_per_epoch: int | None
    """The length of an epoch, or None if it is only known once the data is exhausted."""
    has_ids: bool
    """Whether samples have ids, from which ``ledger`` computes its digest of consumed samples."""

    def at(self, step: int, ranks: Ranks) -> list[LocalBatch]:
        """Return this rank's logical shards of the batch for ``step``, in order."""
        ...

    def cursor(self, step: int) -> DataCursor:
        """Return where reading resumes after ``step`` completed steps.

        ``step`` may be at most one beyond the latest batch that was read.
        """
        ...

    def values(self) -> dict[str, Any]:
        """Return the plain values to save with the run's state; empty if the step alone determines the batches."""
        return {}

    def recall(self, values: Mapping[str, Any]) -> None:
        """Restore what ``values`` returned, on any rank. Called before the first ``at`` of a generation."""
        return

    def position(self, step: int, shards: int) -> DataPosition | None:
        """Return, for display, where each logical shard resumes after ``step`` steps, or None if ``cursor`` suffices."""
        return None


class IndexedBatches(BatchSource):
    """Batches of an indexed dataset in the deterministic order of ``order.permutation``.

    Args:
        least_samples: the smallest batch that the model accepts (see ``min_batch``).
        parts: the maximum number of parts that each shard's batch is split into.
    """

    has_ids = True

    def __init__(
        self,
        dataset: Dataset,
        batch_size: int,
        seed: int,
        *,
        drop_last: bool = False,
        least_samples: int = 1,
        parts: int = 1,
    ) -> None:
        samples = len(dataset)
        schedule = schedule_of(samples, batch_size, drop_last, least_samples)
        name = _name_of(dataset)
        whole = dataset.samples if isinstance(dataset, CollatedDataset) else dataset
        self.digest = f"{name}/{samples}/{_subset_digest(whole)}"
        self.batches_per_epoch: int = schedule.batches_per_epoch
        self.dataset, self._schedule, self._seed = dataset, schedule, seed
        self._order = SampleOrder(samples, name, seed)
        self._draws = not isinstance(dataset, _BUILT_IN)
        self._cutting = Cutting(parts, least_samples)

    def cursor(self, step: int) -> DataCursor:
        return self._schedule.cursor(step)

    def at(self, step: int, ranks: Ranks) -> list[LocalBatch]:
        cursor = self._schedule.cursor(step)
        if cursor.batch == 0:
            self._check_length(cursor.epoch)
        parts = []
        for shard in ranks.shards.mine:
            read = partial(self._shard, cursor, shard, ranks.shards.count)
            parts.append(
                read_seeded(self.dataset, read, self._seed, "samples", step, shard)
                if self._draws
                else read()
            )
        return parts

    def _shard(self, cursor: DataCursor, shard: int, shards: int) -> LocalBatch:
        first, last = self._schedule.span(cursor)
        begin, end = self._schedule.rank_span(cursor, shard, shards)
        shown = (begin, end) if end > begin else (first, min(last, first + STAND_IN_SAMPLES))
        ids = self._order.indices(cursor.epoch, *shown)
        return LocalBatch(
            batch=self._cutting.joined(self.dataset.batch, ids),
            samples=end - begin,
            batch_samples=last - first,
            epoch=cursor.epoch,
            ends_epoch=cursor.batch == self.batches_per_epoch - 1,
            ids_digest=digest_ids(ids.tobytes() if end > begin else b""),
            ids=ids,
        )

    def _check_length(self, epoch: int) -> None:
        now = len(self.dataset)
        if now < self._schedule.samples:
            raise DistroMLError(
                f"The training dataset had {self._schedule.samples} samples and has {now} in epoch {epoch}; its length "
                "must stay as it is. Data that change belong in build_dataloader."
            )


def schedule_of(samples: int, batch_size: int, drop_last: bool, least_samples: int) -> Schedule:
    """Return the batch schedule of a dataset, or raise ``DistroMLError`` if an epoch would have no batch."""
    if samples < 1:
        raise DistroMLError("The training dataset is empty: len(dataset) is 0.")
    schedule = Schedule(samples, batch_size, drop_last, least_samples)
    if schedule.batches_per_epoch == 0:
        raise DistroMLError(
            f"The training dataset has {samples} samples, fewer than hyperparameters.batch_size ({batch_size}), and "
            "hyperparameters.drop_last drops incomplete batches: nothing is left to train on.",
            field="hyperparameters.drop_last",
        )
    return schedule


def as_dataset(samples: Any, collate: Collate = default_collate) -> Dataset:
    """Return ``samples`` as a ``Dataset``, wrapping it with ``collate`` unless it has ``batch(indices)``.

    Raises:
        DistroMLError: ``samples`` cannot be read by index. The message suggests a fix.
    """
    if not is_indexed(samples):
        raise DistroMLError(_why_not_indexed(samples))
    if _gives_batches(samples):
        dataset: Dataset = samples
        return dataset
    return CollatedDataset(samples, collate)


def is_indexed(samples: Any) -> bool:
    """Return whether ``samples`` has a length and can be read by integer index from 0."""
    if not hasattr(samples, "__len__"):
        return False
    if _gives_batches(samples):
        return True
    if (isinstance(samples, Mapping) and len(samples) and 0 not in samples) or _is_table(samples):
        return False
    return getattr(type(samples), "__getitem__", None) not in (None, TorchDataset.__getitem__)


def _is_table(samples: Any) -> bool:
    """Return whether ``samples`` is a DataFrame, which is indexed by column."""
    return hasattr(samples, "iloc") and hasattr(samples, "columns")


def _gives_batches(samples: Any) -> bool:
    """Return whether ``samples`` has ``batch(indices)``, as opposed to Hugging Face's or torchdata's
    ``batch(batch_size)``.
    """
    batch = getattr(samples, "batch", None)
    if not callable(batch):
        return False
    try:
        return "batch_size" not in inspect.signature(batch).parameters
    except (TypeError, ValueError):  # it is not written in Python
        return True


def _why_not_indexed(samples: Any) -> str:
    kind = type(samples).__name__
    if samples is None:
        return "A dataset is needed, and None was returned; is a 'return' missing?"
    if isinstance(samples, Mapping) or _is_table(samples):
        keys = ", ".join(repr(key) for key in list(samples)[:5])
        return (
            f"A dataset is read by index, and this {kind} has the keys {keys}. Return one of its parts if they are splits, "
            "such as data['train']; if they are columns, make a torch.utils.data.TensorDataset of them, or a "
            "datasets.Dataset (from_dict)."
        )
    if isinstance(samples, DataLoader):
        return (
            "A dataset is needed, not a DataLoader: return the loader's dataset, which is then shuffled and distributed over "
            "the workers, or define build_dataloader(self, spec, shard, shards)."
        )
    if not hasattr(samples, "__len__"):
        return (
            f"A dataset needs __len__; {kind} has none. For evaluation take a part of a stream, such as "
            "list(itertools.islice(stream, 1000))."
        )
    return f"A dataset needs batch(indices) or __getitem__(index); {kind} has neither."


def _name_of(dataset: Any) -> str:
    """Return the key that seeds the sample order: the dataset's ``digest``, or a hash of its class and length.

    The key must stay stable, or a resumed job would end with a different result.
    """
    digest = getattr(dataset, "digest", None)
    if digest and not callable(digest):
        return str(digest)
    if isinstance(dataset, CollatedDataset):
        inner = dataset.samples
    else:
        inner = getattr(dataset, "_samples", dataset)
    name = f"{type(inner).__module__}.{type(inner).__qualname__}/{len(inner)}"
    return hashlib.sha256(name.encode()).hexdigest()


def _subset_digest(samples: Any) -> str:
    """Identify the samples that a ``Subset`` selects, also within a ``ConcatDataset``: ranks that
    split it differently would train on each other's held-out samples."""
    if isinstance(samples, Subset):
        own = hashlib.sha256(np.asarray(samples.indices, dtype=np.int64).tobytes()).hexdigest()
        return f"{own[:16]}:{_subset_digest(samples.dataset)}"
    if isinstance(samples, ConcatDataset):
        return "+".join(_subset_digest(part) for part in samples.datasets)
    return ""
