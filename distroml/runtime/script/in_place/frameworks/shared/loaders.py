"""Loaders whose batches a new process can make again, beginning anywhere in an epoch.

Loaders fetch ahead, and in other processes, so what a dataset or a collator draws depends on when it is called. Here each batch is
seeded from its position instead. The order of samples is left alone: it follows from the state that the generators had when the
epoch began, which is kept.
"""

from __future__ import annotations

import functools
import os
import sys
import zlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch.utils.data import DataLoader, IterableDataset
from torch.utils.data._utils.fetch import _MapDatasetFetcher

from distroml.runtime.script.elastic.snapshots import values
from distroml.runtime.script.elastic.snapshots.randomness import Randomness
from distroml.runtime.script.inside.imports import wrap
from distroml.runtime.training.state.user_generators import generators_in, generators_of_module

_taken_over: WeakKeyDictionary[DataLoader[Any], Batches] = WeakKeyDictionary()
_fetchers: WeakKeyDictionary[object, Randomness] = WeakKeyDictionary()


def why_not_steerable(loader: object) -> str | None:
    """Why a new process could not begin in the middle of this loader's epoch; None if it can."""
    inner = _torch_loader(loader)
    if not isinstance(inner, DataLoader):
        return f"its loader is a {type(loader).__name__}, not a DataLoader"
    if isinstance(inner.dataset, IterableDataset):
        return "its data is a stream (an IterableDataset), which cannot be entered in the middle"
    if type(loader).__name__ == "DataLoaderDispatcher":
        return "rank 0 loads the batches of all ranks (dispatch_batches)"
    if type(inner).__iter__ is not DataLoader.__iter__ or hasattr(inner, "state_dict"):
        return f"its loader, a {type(inner).__name__}, iterates in its own way"
    if inner.num_workers and not inner.in_order:
        return "its loader gives batches in the order in which they are ready (in_order=False)"
    return None


class Batches:
    """Takes over a ``DataLoader``, or Accelerate's wrapper of one. Either stays the object that it was.

    Args:
        first: the number within its epoch of the loader's first batch, if the loader itself leaves some out.
        name: tells its seeds from those of other loaders in the same epoch.
    """

    def __init__(self, loader: Any, first: int = 0, name: str = "") -> None:
        inner = _torch_loader(loader)
        self._first, self._owner = first, f"{os.environ.get('RANK', '0')}/{name}"
        samplers = {"sampler": inner.sampler, "batches": inner.batch_sampler}
        self._randomness = Randomness(_generators_of_samplers(samplers) | {"own": inner.generator})
        self._seed = self._epoch = self._skip = self._checksum = 0
        self._generators: dict[str, bytes] = {}
        self._resumed: dict[str, bytes] = {}
        _patch_torch()
        _taken_over[inner] = self

    def begin(self, epoch: int) -> None:
        """The next ``iter(loader)`` begins this epoch."""
        self._seed, self._epoch, self._skip = torch.initial_seed(), epoch, 0
        self._generators, self._resumed = {}, {}

    def resume(self, saved: dict[str, Any], skip: int) -> None:
        """The next ``iter(loader)`` repeats the epoch of a ``state_dict``, but for ``skip`` batches, which are not loaded.

        It changes the global generators, so restore them after the first fetch.
        """
        self._seed, self._epoch, self._skip = saved["seed"], saved["epoch"], skip
        self._generators, self._resumed = dict(saved["generators"]), dict(saved["generators"])

    def state_dict(self) -> dict[str, Any]:
        return {
            "seed": self._seed,
            "epoch": self._epoch,
            "generators": dict(self._generators),
            "checksum": self._checksum,
        }

    def differs_from(self, saved: dict[str, Any]) -> bool:
        """Whether the sampler has given other indices than it had by the time of a ``state_dict``."""
        return bool(self._checksum != saved["checksum"])

    def indices(self, sampler: Iterable[Any]) -> Iterator[_Seeded]:
        """An epoch of ``sampler``. With loading processes torch asks twice, and uses the second."""
        self._checksum = 0
        self._keep_generators("iter")
        return self._numbered(iter(sampler))

    def _numbered(self, batches: Iterator[Any]) -> Iterator[_Seeded]:
        self._keep_generators("next")
        for count, indices in enumerate(batches):
            self._checksum = zlib.crc32(repr(indices).encode(), self._checksum)
            if count >= self._skip:
                yield _Seeded(indices, (self._seed, self._epoch, self._first + count, self._owner))

    def _keep_generators(self, moment: str) -> None:
        """Some samplers draw their order in ``iter``, others in the first ``next``."""
        if moment in self._resumed:
            values.restore(self._randomness, "sampler", self._resumed[moment], torch.device("cpu"))
        else:
            self._generators[moment] = values.encode(self._randomness, "sampler")


@dataclass(frozen=True)
class _Seeded:
    """The indices of a batch with its seed, on their way to the process that loads it."""

    indices: Any
    words: tuple[int | str, ...]

    def __reduce__(self) -> tuple[Any, ...]:
        return _arrived, (self.indices, self.words)


def _arrived(indices: Any, words: tuple[int | str, ...]) -> _Seeded:
    _patch_torch()  # a loading process that was spawned has a fresh torch
    return _Seeded(indices, words)


@dataclass(frozen=True)
class _Sampler:
    batches: Batches
    inner: Any

    def __iter__(self) -> Iterator[_Seeded]:
        return self.batches.indices(self.inner)

    def __len__(self) -> int:
        return len(self.inner)


def _torch_loader(loader: Any) -> Any:
    return getattr(loader, "base_dataloader", loader)


def _generators_of_samplers(samplers: dict[str, object]) -> dict[str, object]:
    """Without those of the dataset, which samplers refer to: a batch leaves no trace in them, and some are made late."""
    found = generators_in(samplers)
    return {
        path: one
        for path, one in found.items()
        if not {"dataset", "data_source"} & {*path.split(".")}
    }


@functools.cache
def _patch_torch() -> None:
    plain = vars(DataLoader)["_index_sampler"].fget

    def index_sampler(loader: DataLoader[Any]) -> Any:
        batches = _taken_over.get(loader)
        return plain(loader) if batches is None else _Sampler(batches, plain(loader))

    setattr(DataLoader, "_index_sampler", property(index_sampler))  # noqa: B010
    wrap(_MapDatasetFetcher, "fetch", _fetch)


def _fetch(fetch: Callable[[Any, Any], Any], fetcher: Any, wanted: Any) -> Any:
    if not isinstance(wanted, _Seeded):
        return fetch(fetcher, wanted)

    def seeded(randomness: Randomness) -> Any:
        with randomness.preserved():
            randomness.seed(*wanted.words)
            return fetch(fetcher, wanted.indices)

    if known := _fetchers.get(fetcher):
        return seeded(known)
    # Some make their generator in their first call, as the collator for masked language models does.
    before = _generators_of(fetcher)
    batch = seeded(Randomness(before))
    after = _generators_of(fetcher)
    _fetchers[fetcher] = Randomness(after)
    return batch if after.keys() == before.keys() else seeded(_fetchers[fetcher])


def _generators_of(fetcher: Any) -> dict[str, object]:
    collate = getattr(fetcher.collate_fn, "__self__", fetcher.collate_fn)
    found = generators_in({"collator": collate}) | generators_in({"dataset": fetcher.dataset})
    return found | generators_of_module(sys.modules["__main__"])
