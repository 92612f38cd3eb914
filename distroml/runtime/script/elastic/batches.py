"""A script's loader as an endless iterator that can seek to any position, and gives the same
batches there.

A position is an epoch and the number of its batches that all ranks together have taken. The order
of an epoch and the randomness of a batch are seeded from these, so they do not depend on what a
loader had fetched ahead when a rank was lost.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset

from distroml.errors import DistroMLError
from distroml.runtime.script.snapshots.randomness import Randomness
from distroml.runtime.training.state.changes.contents import has_state_dict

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
    """What ``Run.batches`` returns.

    Args:
        place: the present rank and world size.
        sharded: whether the loader gives only this rank's share; None: if it has a ``DistributedSampler``.

    Raises:
        DistroMLError: the loader cannot give its batches again.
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
        distributed = any(isinstance(one, DistributedSampler) for one in parts_of(loader))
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
        inner = self._loader.state_dict() if self._is_stateful else None
        return {"epoch": self.epoch, "taken": self._taken, "loader": inner}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.epoch, self._taken, self._open = state["epoch"], state["taken"], None
        if self._is_stateful:
            self._loader.load_state_dict(state["loader"])

    def _advance(self, turn: int, rank: int, world_size: int) -> Any:
        """Pass the batch of rank ``turn``; it need not be loaded unless that is this rank."""
        while True:
            if self._open is None:
                if self.sharded:  # the world may have had another size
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
        """An item for each batch of any rank; this rank's first comes after ``skipped`` others."""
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
        mine = numbers[skipped::world_size]
        fetcher = _Fetcher(loader, self._randomness, (self._seed, self.epoch))
        loaded = DataLoader(
            fetcher,
            batch_size=None,
            sampler=[(number, order[number // repeats]) for number in mine],
            collate_fn=_unchanged,
            worker_init_fn=fetcher.begin_worker,
            **{name: getattr(loader, name) for name in _LOADER_OPTIONS},
        )
        batches = iter(loaded)
        return (next(batches) if number in mine else None for number in numbers)

    def _streamed(self, repeats: int, shard: int) -> Iterator[Any]:
        """A stream without a ``state_dict`` is read again from the beginning of the epoch."""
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
    """Whole batches of a loader's dataset, each with its own seed, in whichever process."""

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
        if at_once := getattr(self._dataset, "__getitems__", None):
            return self._collate(at_once(indices))
        return self._collate([self._dataset[index] for index in indices])

    def begin_worker(self, number: int) -> None:
        # The script's own code looks for its dataset there.
        object.__setattr__(torch.utils.data.get_worker_info(), "dataset", self._dataset)
        if self._begin is not None:
            self._begin(number)


def reads_registered() -> bool:
    """Whether the script has opened a registered dataset; nothing else imports their reader."""
    return _READER in sys.modules


def is_registered(loader: object) -> bool:
    return reads_registered() and isinstance(loader, sys.modules[_READER].Dataset)


def parts_of(loader: object) -> list[Any]:
    """Return a loader and everything that it draws from."""
    parts = [getattr(loader, name, None) for name in ("dataset", "sampler", "batch_sampler")]
    return [loader, *parts, getattr(parts[-1], "sampler", None)]


def _unchanged(batch: Any) -> Any:
    return batch
