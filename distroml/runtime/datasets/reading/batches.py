"""Iterates over one rank's batches of a dataset, for a user's own training loop."""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable, Iterator
from typing import Any

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.order.permutation import Schedule
from distroml.runtime.datasets.reading.feed import Feed, SampleSource

Collate = Callable[[list[Any]], Any]


class Batches:
    """An iterable over one rank's share of each batch, returned by ``Dataset.batches``.

    Every rank gets the same number of batches, so none is left waiting for another at the end.
    """

    def __init__(
        self,
        dataset: SampleSource,
        schedule: Schedule,
        *,
        rank: int | None,
        world_size: int | None,
        start: int,
        epochs: range,
        seed: int,
        collate: Collate,
        workers: int,
    ) -> None:
        self._dataset, self._schedule, self._seed = dataset, schedule, seed
        self._collate, self._workers = collate, workers
        self.rank = int(os.environ.get("RANK", 0)) if rank is None else rank
        self.world_size = int(os.environ.get("WORLD_SIZE", 1)) if world_size is None else world_size
        self._check(start=start, epochs=epochs.stop, epoch=epochs.start, workers=workers)
        start = max(start, epochs.start * schedule.batches_per_epoch)
        self.steps = range(start, epochs.stop * schedule.batches_per_epoch)
        self.step = start - 1
        """The step of the most recently yielded batch. To resume after it, pass ``start=step + 1``."""
        self._knows_weight = False

    @property
    def epoch(self) -> int:
        """The epoch of the most recently yielded batch."""
        return self._schedule.cursor(max(0, self.step)).epoch

    @property
    def weight(self) -> float:
        """The factor for this rank's mean loss, so that averaging over ranks gives the mean of the whole batch.

        The weight is 1 if all ranks have equal shares. It is 0 if an epoch's last batch has no sample for this rank,
        which then repeats samples of another rank.
        """
        self._knows_weight = True
        return self._weight()

    def __len__(self) -> int:
        return len(self.steps)

    def __iter__(self) -> Iterator[Any]:
        batches = self._in_workers() if self._workers else self.taken_by(0, 1)
        for step, batch in zip(self.steps, batches, strict=True):
            self.step = step
            yield batch
            if not self._knows_weight and self._weight() == 0:
                warnings.warn(
                    f"Step {self.step} had fewer samples than there are ranks, so rank {self.rank} repeated some. Multiply "
                    "the loss by the 'weight' of what batches() returned, or pass drop_last=True.",
                    stacklevel=2,
                )

    def taken_by(self, worker: int, workers: int) -> Iterator[Any]:
        """Yield every ``workers``-th batch, starting with batch number ``worker``."""
        feed = Feed(
            self._dataset, self._schedule, self._seed, end_step=self.steps.stop, stride=workers
        )
        try:
            for step in self.steps[worker::workers]:
                yield feed.batch(step, self.rank, self.world_size, self._collate)
        finally:
            feed.close()

    def _in_workers(self) -> Iterator[Any]:
        from distroml.runtime.datasets.reading.loader import loaded  # it needs torch

        return loaded(self, self._workers)

    def _weight(self) -> float:
        cursor = self._schedule.cursor(max(0, self.step))
        first, last = self._schedule.span(cursor)
        begin, end = self._schedule.rank_span(cursor, self.rank, self.world_size)
        return (end - begin) * self.world_size / (last - first)

    def _check(self, **counts: int) -> None:
        for name, value in counts.items():
            if value < 0:
                raise InvalidDataset(f"{name} must not be negative; it is {value}.", field=name)
        if not 0 <= self.rank < self.world_size:
            raise InvalidDataset(
                f"rank must be 0 to world_size - 1; they are {self.rank} and {self.world_size}.",
                field="rank",
            )
        size, samples = self._schedule.batch_size, self._schedule.samples
        if size < self.world_size:
            raise InvalidDataset(
                f"batch_size ({size}) counts the samples of all ranks together, and must be at least world_size "
                f"({self.world_size}).",
                field="batch_size",
            )
        if self._schedule.batches_per_epoch == 0:
            raise InvalidDataset(
                f"The dataset has {samples} samples, fewer than batch_size ({size}), and drop_last leaves them out.",
                field="drop_last",
            )
