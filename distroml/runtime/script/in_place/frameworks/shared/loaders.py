"""Loaders whose batches a new process can make again, beginning anywhere in an epoch.

Loaders fetch ahead, and in other processes, so what a dataset or a collator draws depends on when it is called. Here each batch is
seeded from its position instead. The order of samples is left alone: it follows from the state that the generators had when the
epoch began, which is kept.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import sys
import weakref
import zlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset, Sampler

from distroml.runtime.script.elastic.snapshots import values
from distroml.runtime.script.elastic.snapshots.randomness import Randomness, set_state, state_of
from distroml.runtime.script.in_place.frameworks.shared.variables.carried import (
    NotCarried,
    Variables,
)
from distroml.runtime.script.inside.imports import wrap
from distroml.runtime.training.state.user_generators import (
    GENERATORS,
    generators_in,
    generators_of_module,
)
from distroml.runtime.training.torch_compat import INDEX_SAMPLER, LOADER_ITERATOR, MapFetcher

MAX_NESTED = 8
"""Samplers within samplers."""

_taken_over: weakref.WeakKeyDictionary[DataLoader[Any], Batches] = weakref.WeakKeyDictionary()
_fetchers: weakref.WeakKeyDictionary[object, Randomness] = weakref.WeakKeyDictionary()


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
        self._loader = weakref.ref(inner)
        self._first, self._owner = first, f"{os.environ.get('RANK', '0')}/{name}"
        self._own = dict(_generators_of_samplers("loader", inner))
        self._randomness = Randomness(self._own)
        self._seed = self._skip = 0
        self._epoch: tuple[int, ...] = (0,)
        self._generators: dict[str, dict[str, Any]] = {}
        self._resumed: dict[str, dict[str, Any]] = {}
        self._drawn = self._drawn_before = (0, 0)
        """How many batches the sampler has given in this epoch, and their checksum: now, and as far as the lost process got."""
        self._probes = False
        self._has_begun, self._further = False, 0
        """Whether the epoch's own pass has; and how many more there were, such as those of a callback."""
        _patch_torch()
        _taken_over[inner] = self

    @classmethod
    def of(cls, loader: Any, name: str = "") -> Batches:
        """The one that has taken over this loader, or a new one."""
        return _taken_over.get(_torch_loader(loader)) or cls(loader, name=name)

    def begin(self, *epoch: int) -> None:
        """The next ``iter(loader)`` begins the epoch, or the evaluation, that these numbers stand for."""
        self._seed, self._epoch, self._skip = torch.initial_seed(), epoch, 0
        self._generators, self._resumed, self._drawn = {}, {}, (0, 0)
        self._has_begun, self._further = False, 0

    def resume(self, saved: dict[str, Any], skip: int) -> None:
        """The next ``iter(loader)`` repeats the epoch of a ``state_dict``, but for ``skip`` batches, which are not loaded.

        If that epoch had begun, its first fetch changes the global generators: restore them afterwards.
        That fetch raises ``NotCarried`` if the dataset or the collator remembers earlier batches.
        """
        if saved["has_processes"] and not saved["generators"]:
            self.start_processes()
        for path, state in saved["own"].items():
            set_state(self._own[path], state)
        self._seed, self._epoch, self._skip = saved["seed"], saved["epoch"], skip
        self._generators, self._resumed = dict(saved["generators"]), dict(saved["generators"])
        self._drawn, self._drawn_before = (0, 0), (saved["drawn"][0], 0)
        self._probes, self._has_begun, self._further = True, False, saved["further"]

    def start_processes(self) -> None:
        """Start persistent loading processes without a trace. Only a loader's first pass draws their seed."""
        loader = self._loader()
        if loader is not None and loader.persistent_workers and not self._has_processes():
            passes = self._has_begun, self._further
            with self._randomness.preserved():
                iter(loader)
            self._has_begun, self._further = passes

    def state_dict(self) -> dict[str, Any]:
        return {
            "seed": self._seed,
            "epoch": self._epoch,
            "generators": dict(self._generators),
            "drawn": self._drawn,
            "further": self._further,
            "own": {path: state_of(one) for path, one in self._own.items()},
            "has_processes": self._has_processes(),
        }

    def differs_from(self, saved: dict[str, Any]) -> bool:
        """Whether the sampler has given other indices since ``resume`` than it had by the time of that ``state_dict``."""
        return self._drawn[0] < saved["drawn"][0] or self._drawn_before != tuple(saved["drawn"])

    def indices(self, sampler: Iterable[Any]) -> Iterator[_Seeded]:
        """An epoch of ``sampler``. With loading processes torch asks twice, and uses the second."""
        if self._has_begun:
            return self._further_pass(iter(sampler))
        self._drawn = (0, 0)
        with self._drawing("iter"):
            return self._numbered(iter(sampler))

    def _further_pass(self, batches: Iterator[Any]) -> Iterator[_Seeded]:
        """No step begins within it, so it is neither noted nor steered."""
        self._further += 1
        owner = f"{self._owner}/{self._further}"
        for count, indices in enumerate(batches):
            yield _Seeded(indices, self._words(count, owner), probes=False)

    def _words(self, batch: int, owner: str) -> tuple[int | str, ...]:
        return self._seed, *self._epoch, batch, owner

    def _numbered(self, batches: Iterator[Any]) -> Iterator[_Seeded]:
        self._has_begun = True
        with self._drawing("next"):
            first = list(itertools.islice(batches, 1))
        for count, indices in enumerate(itertools.chain(first, batches)):
            self._drawn = count + 1, zlib.crc32(repr(indices).encode(), self._drawn[1])
            if self._drawn[0] == self._drawn_before[0]:
                self._drawn_before = self._drawn
            if count >= self._skip:
                probes, self._probes = self._probes, False
                yield _Seeded(indices, self._words(self._first + count, self._owner), probes)

    @contextlib.contextmanager
    def _drawing(self, moment: str) -> Iterator[None]:
        """Some samplers draw their order in ``iter``, others in the first ``next``.

        Only the generators that they use are kept, since these travel in each step.
        """
        self._randomness.load_state_dict(self._resumed.get(moment, {}))
        before = self._randomness.state_dict()
        yield
        after = self._randomness.state_dict()
        self._generators[moment] = {
            name: state
            for name, state in before.items()
            if values.encode([state], name) != values.encode([after[name]], name)
        }

    def _has_processes(self) -> bool:
        return getattr(self._loader(), LOADER_ITERATOR, None) is not None


@dataclass(frozen=True)
class _Seeded:
    """The indices of a batch with its seed, on their way to the process that loads it."""

    indices: Any
    words: tuple[int | str, ...]
    probes: bool
    """Whether to find out on this occasion if loading has a memory."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _arrived, (self.indices, self.words, self.probes)


def _arrived(*fields: Any) -> _Seeded:
    _patch_torch()  # a loading process that was spawned has a fresh torch
    return _Seeded(*fields)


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


def _generators_of_samplers(path: str, owner: object) -> Iterator[tuple[str, object]]:
    """Those of a loader and of the samplers in it."""
    for name, one in getattr(owner, "__dict__", {}).items():
        if isinstance(one, GENERATORS):
            yield f"{path}.{name}", one
        elif (isinstance(one, Sampler) or name.endswith("sampler")) and path.count(
            "."
        ) < MAX_NESTED:
            yield from _generators_of_samplers(f"{path}.{name}", one)


@functools.cache
def _patch_torch() -> None:
    plain = vars(DataLoader)[INDEX_SAMPLER].fget

    def index_sampler(loader: DataLoader[Any]) -> Any:
        batches = _taken_over.get(loader)
        return plain(loader) if batches is None else _Sampler(batches, plain(loader))

    setattr(DataLoader, INDEX_SAMPLER, property(index_sampler))
    wrap(MapFetcher, "fetch", _fetch)


def _fetch(fetch: Callable[[Any, Any], Any], fetcher: Any, wanted: Any) -> Any:
    if not isinstance(wanted, _Seeded):
        return fetch(fetcher, wanted)

    def seeded() -> Any:
        with _fetchers[fetcher].preserved():
            _fetchers[fetcher].seed(*wanted.words)
            return fetch(fetcher, wanted.indices)

    if fetcher in _fetchers:
        batch = seeded()
    else:
        _fetchers[fetcher] = Randomness(before := _generators_of(fetcher))
        batch = seeded()
        # Some make their generator in their first call, as the collator for masked language models does.
        if (after := _generators_of(fetcher)).keys() != before.keys():
            _fetchers[fetcher] = Randomness(after)
            batch = seeded()
    if wanted.probes:
        _refuse_memory(fetcher, seeded)
    return batch


def _refuse_memory(fetcher: Any, load_again: Callable[[], object]) -> None:
    """A counter of batches is ahead of the steps, and perhaps in another process, so it cannot be carried.

    Loading a batch for the second time changes a counter, but neither a cache nor what is opened on first use.
    """
    parts = _parts_of(fetcher)
    variables = Variables(lambda: {"loader": parts}, apart=lambda: samples_among(parts.values()))
    load_again()
    for path, _, _ in variables.state_dict()["changed"]:
        name = ".".join(str(one) for one in path if not str(one).startswith("#"))
        raise NotCarried(f"'{name}' changes with each batch that is loaded")


def samples_among(datasets: Iterable[object]) -> list[object]:
    """The datasets that are plain lists: data, and not worth a look for state."""
    return [one for one in datasets if isinstance(one, list | tuple)]


def _parts_of(fetcher: Any) -> dict[str, object]:
    collator = getattr(fetcher.collate_fn, "data_collator", fetcher.collate_fn)  # Trainer wraps it
    return {"collator": getattr(collator, "__self__", collator), "dataset": fetcher.dataset}


def _generators_of(fetcher: Any) -> dict[str, object]:
    found = generators_of_module(sys.modules["__main__"])
    for name, one in _parts_of(fetcher).items():
        found |= generators_in({name: one})
    return found
