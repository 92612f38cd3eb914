"""Wraps a script's data loader in an endless, seekable and reproducible iterator.

A position consists of an epoch and the number of its batches that all ranks together have consumed. The shuffle order
and each batch's randomness are seeded from the position, so they do not depend on what the loader had prefetched when a
rank failed.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset

from distroml.errors import DistroMLError
from distroml.runtime.script.inside.state.capture.loaders import parts_of
from distroml.runtime.script.inside.state.capture.randomness import Randomness
from distroml.runtime.training.state.values.stateful import has_state_dict

_END = object()
_READER = "distroml.runtime.datasets.reading.dataset"
_LOADER_OPTIONS = (
    "num_workers",
    "pin_memory",
    "timeout",
    "multiprocessing_context",
    "prefetch_factor",
)


class Batches:
    """An endless iterator over one rank's batches of a loader, returned by ``Run.batches``.

    Args:
        place: returns the current rank and world size.
        sharded: whether the loader yields only this rank's share. By default, whether it has a ``DistributedSampler``.

    Raises:
        DistroMLError: the loader cannot reproduce its batches.
    """

    def __init__(
        self,
        loader: Iterable[Any],
        place: Callable[[], tuple[int, int]],
        *,
        seed: int,
        sharded: bool | None,
    ) -> None:
        self._loader: Any = loader
        self._place, self._seed = place, seed
        self._is_indexed = isinstance(loader, DataLoader) and not isinstance(
            loader.dataset, IterableDataset
        )
        self._is_stateful = not self._is_indexed and has_state_dict(loader)
        self._check()
        distributed = any(isinstance(part, DistributedSampler) for part in parts_of(loader))
        self.sharded = distributed if sharded is None else sharded
        self._randomness = Randomness({"loader": loader})
        self.epoch = 0
        """The epoch of the last batch that the ranks have taken."""
        self._taken = 0
        self._open: Iterator[Any] | None = None

    def __iter__(self) -> Batches:
        return self

    def __next__(self) -> Any:
        rank, world_size = self._place()
        with self._randomness.preserved():
            in_turn = [self._advance(turn, rank, world_size) for turn in range(world_size)]
        return in_turn[rank]

    def state_dict(self) -> dict[str, Any]:
        """Return the iterator's position, including the state of a stateful loader."""
        inner = self._loader.state_dict() if self._is_stateful else None
        return {"epoch": self.epoch, "taken": self._taken, "loader": inner}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Seek to a position that ``state_dict`` returned."""
        self.epoch, self._taken, self._open = state["epoch"], state["taken"], None
        if self._is_stateful:
            self._loader.load_state_dict(state["loader"])

    def _advance(self, turn: int, rank: int, world_size: int) -> Any:
        """Advance past the batch of rank ``turn`` and return it. Another rank's batch may be None."""
        while True:
            if self._open is None:
                if self.sharded:  # the world size may have changed since the position was saved
                    self._taken -= self._taken % world_size
                self._open = self._rest_of_epoch((rank - turn) % world_size, world_size)
            if (batch := next(self._open, _END)) is not _END:
                self._taken += 1
                return batch
            if not self._taken:
                raise DistroMLError(
                    f"The loader of run.batches has no batch in epoch {self.epoch}; it needs at least one each time it is iterated."
                )
            self.epoch, self._taken, self._open = self.epoch + 1, 0, None

    def _rest_of_epoch(self, skipped: int, world_size: int) -> Iterator[Any]:
        """Iterate over the epoch's remaining batches of all ranks.

        This rank's first batch follows ``skipped`` others. For a map-style dataset, other ranks' batches are not loaded
        and appear as None.
        """
        for part in parts_of(self._loader):
            if hasattr(part, "set_epoch"):
                part.set_epoch(self.epoch)
        self._randomness.seed(self._seed, "order", self.epoch)
        repeats = world_size if self.sharded else 1
        if not self._is_indexed:
            return self._streamed(repeats, skipped if self.sharded else 0)
        loader = self._loader
        order = list(loader.sampler if loader.batch_sampler is None else loader.batch_sampler)
        numbers = range(self._taken, len(order) * repeats)
        local_numbers = numbers[skipped::world_size]
        fetcher = _Fetcher(loader, self._randomness, (self._seed, self.epoch))
        loaded = DataLoader(
            fetcher,
            batch_size=None,
            sampler=[(number, order[number // repeats]) for number in local_numbers],
            collate_fn=_unchanged,
            worker_init_fn=fetcher.begin_worker,
            **{name: getattr(loader, name) for name in _LOADER_OPTIONS},
        )
        batches = iter(loaded)
        return (next(batches) if number in local_numbers else None for number in numbers)

    def _streamed(self, repeats: int, shard: int) -> Iterator[Any]:
        """Yield each remaining batch of an iterable loader ``repeats`` times, with seeds offset by ``shard``.

        A loader without a ``state_dict`` is read again from the start of the epoch.
        """
        first, stream = self._taken, iter(self._loader)
        number = first if self._is_stateful else 0
        while True:
            self._randomness.seed(self._seed, self.epoch, number + shard)
            if (batch := next(stream, _END)) is _END:
                return
            if number >= first:
                yield from [batch] * repeats
            number += repeats

    def _check(self) -> None:
        """Raise ``DistroMLError`` if the loader cannot reproduce its batches after a failure."""
        loader = self._loader
        if self._is_indexed or self._is_stateful:
            return
        if reads_registered() and isinstance(loader, sys.modules[_READER].Batches):
            raise DistroMLError(
                "What a dataset's batches() returns is tied to one rank and world size. Give run.batches the dataset itself: "
                "run.batches(dataset, batch_size=...)."
            )
        if isinstance(loader, Iterator) or not isinstance(loader, Iterable):
            raise DistroMLError(
                f"run.batches needs something that can be iterated again, such as a DataLoader, not a {type(loader).__name__}."
            )
        if getattr(loader, "persistent_workers", False) or not getattr(loader, "in_order", True):
            raise DistroMLError(
                "run.batches cannot repeat an epoch of an IterableDataset whose loader has persistent_workers=True or "
                "in_order=False; leave these out."
            )


class _Fetcher(Dataset[Any]):
    """A dataset of whole batches, each seeded by its number so that any loader process yields the same one."""

    def __init__(
        self, loader: DataLoader[Any], randomness: Randomness, words: tuple[int, int]
    ) -> None:
        self._dataset, self._collate = loader.dataset, loader.collate_fn
        self._is_batched, self._begin = loader.batch_sampler is not None, loader.worker_init_fn
        self._randomness, self._words = randomness, words

    def __getitem__(self, wanted: tuple[int, Any]) -> Any:
        number, indices = wanted
        self._randomness.seed(*self._words, number)
        if not self._is_batched:
            return self._collate(self._dataset[indices])
        if get_items := getattr(self._dataset, "__getitems__", None):
            return self._collate(get_items(indices))
        return self._collate([self._dataset[index] for index in indices])

    def begin_worker(self, number: int) -> None:
        """Initialize a ``DataLoader`` worker process, and call the script's ``worker_init_fn``."""
        # The script expects to find its own dataset in the worker info, not this wrapper.
        object.__setattr__(torch.utils.data.get_worker_info(), "dataset", self._dataset)
        if self._begin is not None:
            self._begin(number)


def reads_registered() -> bool:
    """Return whether the script has opened a registered dataset, judging by whether the reader is imported."""
    return _READER in sys.modules


def is_registered(loader: object) -> bool:
    """Return whether ``loader`` is a dataset that ``distroml.dataset`` opened."""
    return reads_registered() and isinstance(loader, sys.modules[_READER].Dataset)


def _unchanged(batch: Any) -> Any:
    return batch
