"""Reads batches from the user's own data loaders, one loader per logical shard."""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import BatchSampler, DataLoader

from distroml.errors import DistroMLError
from distroml.model.reports import DataCursor
from distroml.runtime.datasets.order.epochs import EpochEnds
from distroml.runtime.training import torch_compat
from distroml.runtime.training.batches.data_generators import EpochGenerators
from distroml.runtime.training.batches.indexed import BatchSource, LocalBatch, Ranks
from distroml.runtime.training.batches.parts import Cutting, Parts, has_packed_rows
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.values.seeding import seed_all
from distroml.runtime.training.state.values.user_generators import OwnGenerators

UNKNOWN = -1.0
"""The value that a rank sends to the others if it does not know its number of batches."""
_NOTHING = object()


class LoadedBatches(BatchSource):
    """Batches of a user's data loaders.

    An epoch has as many steps as the longest loader has batches; an exhausted shard repeats its
    last batch with zero weight. The sizes of a batch are agreed upon by one small collective per
    step. Where a loader has no ``len()``, each is read one batch ahead, and the same collective
    says whether the epoch ends.

    Args:
        build: makes the loader of a logical shard.
        drop_last: leave out the last batch of a loader where it is smaller than its first.
        checks_rows: batches will be cut by the rows of their tensors.
    """

    has_ids = False

    def __init__(
        self,
        build: Callable[[int], Iterable[Any]],
        seed: int,
        ranks: Ranks,
        *,
        drop_last: bool = False,
        checks_rows: bool = False,
    ) -> None:
        self._loaders = [
            _Loader(build, shard, seed, drop_last=drop_last, checks_rows=checks_rows)
            for shard in ranks.shards.mine
        ]
        lengths = [loader.batches for loader in self._loaders]
        own = UNKNOWN if None in lengths else float(max(length or 0 for length in lengths))
        gathered = [row[0] for row in ranks.all_gather([own])]
        self.batches_per_epoch = None if UNKNOWN in gathered else int(max(gathered))
        if self.batches_per_epoch == 0:
            raise DistroMLError("build_dataloader yields no batch on any rank: len() is 0.")
        self.digest = f"loader/{self.batches_per_epoch}"
        self._ends = EpochEnds()
        self._next_step = -1

    def cursor(self, step: int) -> DataCursor:
        if self.batches_per_epoch is None:
            return self._ends.cursor(step)
        epoch, batch = divmod(step, self.batches_per_epoch)
        return DataCursor(epoch=epoch, batch=batch)

    def values(self) -> dict[str, Any]:
        return self._ends.values()

    def recall(self, values: Mapping[str, Any]) -> None:
        self._ends = EpochEnds.of(values)

    def at(self, step: int, ranks: Ranks) -> list[LocalBatch]:
        cursor = self.cursor(step)
        if cursor.batch == 0 or step != self._next_step:
            for loader in self._loaders:
                loader.begin(cursor, step)
        self._next_step = step + 1
        samples = [loader.take(step) for loader in self._loaders]
        has_more = False
        if self.batches_per_epoch is None:
            following = [loader.look_ahead(step + 1) for loader in self._loaders]
            has_more = any(following)
        rows = ranks.all_gather([float(sum(samples)), float(has_more)])
        batch_samples = int(sum(row[0] for row in rows))
        if batch_samples == 0 and len(rows) == ranks.shards.world_size:  # else others may have some
            raise DistroMLError(self._why_empty(cursor))
        ends = self._ends_with(cursor, step, any(row[1] for row in rows))
        return [
            LocalBatch(
                batch=loader.shown(),
                samples=count,
                batch_samples=batch_samples,
                epoch=cursor.epoch,
                ends_epoch=ends,
            )
            for loader, count in zip(self._loaders, samples, strict=True)
        ]

    def _ends_with(self, cursor: DataCursor, step: int, goes_on: bool) -> bool:
        if self.batches_per_epoch is not None:
            return cursor.batch == self.batches_per_epoch - 1
        if not goes_on:
            self._ends = self._ends.add(step + 1)
        return not goes_on

    def _why_empty(self, cursor: DataCursor) -> str:
        if cursor.batch == 0:
            return (
                f"build_dataloader yields no batch in epoch {cursor.epoch}, on any rank. What it returns is iterated once "
                "per epoch and must restart from the beginning each time."
            )
        return (
            f"The data loaders ended after {cursor.batch} batches of epoch {cursor.epoch}, on all ranks; their len() "
            f"promised {self.batches_per_epoch}. len() must return the number of batches of each epoch, or raise TypeError "
            "where it is not known."
        )


class _Loader:
    """One logical shard's data loader and its read position.

    Each batch is drawn after seeding from its step, so a loader that is read again from the beginning of the epoch gives
    the same batches.
    """

    def __init__(
        self,
        build: Callable[[int], Iterable[Any]],
        shard: int,
        seed: int,
        *,
        drop_last: bool,
        checks_rows: bool,
    ) -> None:
        self._checks_rows = checks_rows
        self._is_packed = False
        """Whether batches must stay unsplit, even when all tensors happen to have one row per sample."""
        self._build, self._shard, self._seed = build, shard, seed
        self._drops = drop_last
        self._loader: Any = build(shard)
        self._spent = False
        """Whether the loader is an iterator that was already read."""
        self._own = OwnGenerators(loader=self._loader)
        self._others = EpochGenerators(self._loader, self._own)
        self._iterator: Iterator[Any] = iter(())
        self._last: Any = None
        self._ahead: Any = None
        """The next batch if it was read ahead, or ``_NOTHING`` if the loader is exhausted."""
        self.batches = _length(self._loader, drop_last=drop_last)

    def begin(self, cursor: DataCursor, step: int) -> None:
        """Move to just before the batch of ``step``, which is at ``cursor``, by reading the epoch's batches before it."""
        if self._spent:
            self._loader = self._build(self._shard)
            self._own = OwnGenerators(loader=self._loader)
        self._others.begin(cursor.epoch)
        with self._others.reading():
            _set_epoch(self._loader, cursor.epoch)
            self._seed_for("epoch", cursor.epoch)
            self._iterator = iter(self._loader)
        self._spent = self._iterator is self._loader
        if self._drops:
            self._iterator = _without_short_last(
                self._iterator, getattr(self._loader, "batch_size", None) or 0
            )
        self._ahead = None
        for skipped in range(step - cursor.batch, step):
            self.take(skipped)

    def take(self, step: int) -> int:
        """Advance to the batch of ``step``, and return its number of samples, or 0 if the loader is exhausted."""
        batch = self._draw(step) if self._ahead is None else self._ahead
        self._ahead = None
        if batch is _NOTHING:
            return 0
        before, self._last, samples = self._last, batch, samples_in(batch)
        if self._checks_rows and samples > 1 and not self._is_packed:
            self._is_packed = has_packed_rows(batch, samples, before)
        return samples

    def look_ahead(self, step: int) -> bool:
        """Read the batch of the upcoming ``step`` ahead, and return whether there is one."""
        self._ahead = self._draw(step)
        return self._ahead is not _NOTHING

    def shown(self) -> Any:
        """Return the latest batch, or raise ``DistroMLError`` if the loader has never yielded one."""
        if self._last is None:
            raise DistroMLError(f"build_dataloader yields no batch at all for shard {self._shard}.")
        return Parts([(self._last, samples_in(self._last))]) if self._is_packed else self._last

    def _draw(self, step: int) -> Any:
        with self._others.reading():
            self._seed_for("batch", step)
            return next(self._iterator, _NOTHING)

    def _seed_for(self, word: str, number: int) -> None:
        seed_all(self._seed, word, number, self._shard)
        self._own.seed(repr((self._seed, word, number, self._shard)).encode())


def collating_in_parts(loader: Any, cutting: Cutting) -> Any:
    """Return a copy of a plain ``DataLoader`` that collates each batch as ``Parts``.

    Other loaders, and those of jobs that do not accumulate by samples, are returned unchanged.
    """
    is_plain = isinstance(loader, DataLoader) and type(loader).__iter__ is DataLoader.__iter__
    if (
        cutting.most == 1
        or not arithmetic_flags.accumulates_by_samples()
        or not is_plain
        or loader.batch_sampler is None
    ):
        return loader
    loader = copy.copy(loader)
    loader.collate_fn = partial(cutting.joined, loader.collate_fn)
    return loader


def _length(loader: Any, *, drop_last: bool) -> int | None:
    """Return the number of batches per epoch, or None if it is unknown until they are read."""
    try:
        batches = len(loader)
        if not drop_last or getattr(loader, "drop_last", False):
            return batches
        sampler: Any = getattr(loader, "batch_sampler", None)
        if type(sampler) is BatchSampler:
            return len(sampler.sampler) // sampler.batch_size
    except TypeError:
        pass
    return None


def _set_epoch(loader: Any, epoch: int) -> None:
    """Call ``set_epoch`` on a loader, its dataset and its samplers, and reset its persistent workers.

    Distributed samplers and Hugging Face's streams shuffle by the epoch. Persistent workers would carry their random
    state into the next epoch, which a replacement rank could not reproduce.
    """
    sampler = getattr(loader, "batch_sampler", None)
    for part in (
        loader,
        getattr(loader, "dataset", None),
        getattr(loader, "sampler", None),
        sampler,
        getattr(sampler, "sampler", None),
    ):
        if callable(set_epoch := getattr(part, "set_epoch", None)):
            set_epoch(epoch)
    if getattr(loader, "persistent_workers", False):
        setattr(loader, torch_compat.LOADER_ITERATOR, None)


def _without_short_last(batches: Iterator[Any], full: int) -> Iterator[Any]:
    """Yield ``batches``, dropping the last if it has fewer than ``full`` samples (0: than the first batch)."""
    held: list[Any] = []
    for batch in batches:
        yield from held
        held = []
        samples = samples_in(batch)
        full = full or samples
        if samples < full:
            held.append(batch)
        else:
            yield batch


def samples_in(batch: Any) -> int:
    """Return the number of samples in a batch: the first dimension of its first tensor or array.

    Raises:
        DistroMLError: the batch contains no tensor or array.
    """
    if isinstance(batch, Parts):
        return sum(samples for _, samples in batch.parts)
    if isinstance(batch, (Tensor, np.ndarray)) and batch.ndim:
        return int(batch.shape[0])
    if dataclasses.is_dataclass(batch) and not isinstance(batch, Mapping):
        batch = [getattr(batch, field.name) for field in dataclasses.fields(batch)]
    if isinstance(batch, Mapping):
        batch = list(batch.values())
    if isinstance(batch, (tuple, list)):
        for part in batch:
            try:
                return samples_in(part)
            except DistroMLError:
                continue
    raise DistroMLError(f"A batch must contain a tensor; {type(batch).__name__} has none.")
