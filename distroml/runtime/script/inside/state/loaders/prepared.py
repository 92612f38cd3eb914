"""Resuming an epoch of a loader from ``accelerator.prepare``, for Trainer and custom Accelerate loops.

Accelerate's iterator is a generator that stays one batch ahead. A newcomer primes it with a dummy batch, which it
discards, and skips the collectives that the survivors have long since completed.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Generator, Iterator
from itertools import islice
from typing import Any

import torch

from distroml.model.layout.obstacles import Obstacle
from distroml.runtime.script.inside.injected.hooks.table import MEMORY
from distroml.runtime.script.inside.patching import replaced
from distroml.runtime.script.inside.probing import Need, why_unfit
from distroml.runtime.script.inside.state import resizes
from distroml.runtime.script.inside.state.loaders.tracking import track, why_not_trackable

_DISPATCHER = "accelerate.data_loader:DataLoaderDispatcher"
_OF_DISPATCHERS = (
    Need(f"{_DISPATCHER}.__iter__", names=("stop_iteration", "first_batch", "next_batch_info")),
    Need(f"{_DISPATCHER}._fetch_batches", names=("_stop_iteration",)),
    Need("accelerate.data_loader:broadcast"),
    Need("accelerate.data_loader:concatenate", ("dim",)),
)


def why_not_resumable(loader: object) -> Obstacle | None:
    """Return why a replacement process could not resume an epoch of this loader, or None if it can."""
    return why_not_trackable(loader) or why_unfit(_OF_DISPATCHERS if dispatches(loader) else ())


class PreparedEpoch:
    """One resumable epoch of a ``DataLoaderShard``, or of a ``DataLoaderDispatcher`` (rank 0 loads for all).

    Args:
        iterator: the loader's iterator, before its first batch.
    """

    def __init__(self, loader: Any, iterator: Generator[Any, None, None]) -> None:
        if not inspect.isgenerator(iterator):
            raise TypeError(
                f"the loader's iterator is a {type(iterator).__name__}, not a generator"
            )
        self._loader, self.iterator = loader, iterator
        self._dispatches = dispatches(loader)
        self.batches = track(loader, "training", ahead=_batches_per_fetch(loader))
        self.batches.begin()

    @property
    def has_ended(self) -> bool:
        """Whether the iterator has yielded its last batch."""
        if (state := inspect.getgeneratorstate(self.iterator)) != inspect.GEN_SUSPENDED:
            return state == inspect.GEN_CLOSED
        if self._dispatches:
            return bool(inspect.getgeneratorlocals(self.iterator)["stop_iteration"])
        return self.batches.progress.has_ended

    def state_dict(self) -> dict[str, Any]:
        has_begun = inspect.getgeneratorstate(self.iterator) == inspect.GEN_SUSPENDED
        state = {"has_begun": has_begun, "batches": self.batches.state_dict()}
        if has_begun and self._dispatches:
            names = inspect.getgeneratorlocals(self.iterator)
            # The dispatcher pads the epoch's last batch with the first samples.
            state["dispatch"] = (
                names["first_batch"],
                names["next_batch_info"],
                self._loader._stop_iteration,
            )
        return state

    def load_state_dict(
        self, state: dict[str, Any], as_on_first_rank: Callable[[Any], Any] = lambda value: value
    ) -> None:
        """Advance the iterator to the lost process's position, using ``Batches.restore``.

        Args:
            as_on_first_rank: returns rank 0's value, when all ranks load a state of another number.
        """
        if not state["has_begun"]:
            self.batches.restore(state["batches"])
            return
        self._loader.skip_batches = 0  # they are among the batches that are read again
        if self._dispatches and resizes.current is not None:
            first, info, _ = state["dispatch"]
            self._move_dispatcher(state["batches"], first, info, as_on_first_rank)
            return
        if self._dispatches:
            self._resume_dispatcher(state["batches"], *state["dispatch"])
            return
        self.batches.resume(state["batches"], held=1, first=[()])
        with replaced(self._loader, "rng_types", None):
            next(self.iterator)

    def _resume_dispatcher(
        self, saved: dict[str, Any], first: Any, info: Any, is_last: bool
    ) -> None:
        loader = self._loader
        count, per_fetch = saved["progress"]["count"], _batches_per_fetch(loader)
        held = count % per_fetch if is_last else min(count, per_fetch)

        def fetch(batches: Iterator[Any]) -> tuple[Any, Any]:
            loader._stop_iteration = is_last
            return self._joined([next(batches) for _ in range(held)]), info

        self.batches.resume(saved, held)
        self._prime_dispatcher(first, info, fetch)

    def _move_dispatcher(
        self, saved: dict[str, Any], first: Any, info: Any, as_on_first_rank: Callable[[Any], Any]
    ) -> None:
        """Go to the place of another number of ranks. Their batches differ, so rank 0 describes the next one anew."""
        loader, module, resize = (
            self._loader,
            sys.modules["accelerate.data_loader"],
            resizes.current,
        )
        rank, ranks = loader.state.process_index, loader.state.num_processes
        per_fetch = _batches_per_fetch(loader) * (rank == 0)
        if first is not None:  # it has one sample for each rank
            repeated = module.concatenate([first] * ranks, dim=0)
            first = loader.slice_fn(
                repeated, slice(0, ranks), process_index=rank, num_processes=ranks
            )

        def fetch(batches: Iterator[Any]) -> tuple[Any, Any]:
            parts = [*islice(batches, per_fetch)]
            is_last = len(parts) < per_fetch
            batch = None if is_last and loader._drop_last else self._joined(parts)
            described = [None, True] if batch is None else [module.get_data_structure(batch), False]
            loader._stop_iteration, described = as_on_first_rank((is_last, described))
            return batch, described

        count = saved["progress"]["count"] - saved.get("trail", {}).get("held", 0)
        self.batches.resume(saved | {"place": (count if rank == 0 else 0, 0)})
        assert resize is not None
        with replaced(resize, "taken", resize.taken if rank == 0 else 0):
            self._prime_dispatcher(first, info, fetch)
        if rank:  # it loads nothing, so it has no step to read again
            resize.moved.clear()

    def _prime_dispatcher(
        self, first: Any, info: Any, fetch: Callable[[Iterator[Any]], tuple[Any, Any]]
    ) -> None:
        """Run the iterator through a dummy batch, so that it holds the one that ``fetch`` returns."""
        loader, module = self._loader, sys.modules["accelerate.data_loader"]
        dummy = torch.zeros(loader.state.num_processes) if first is None else first
        fetched = [(dummy, info)]
        with (
            MEMORY.replaced(module, "broadcast", lambda batch, **_: dummy),
            MEMORY.replaced(loader, "slice_fn", lambda batch, *_, **__: batch),
            MEMORY.replaced(
                loader,
                "_fetch_batches",
                lambda batches: fetched.pop() if fetched else fetch(batches),
            ),
        ):
            next(self.iterator)

    def _joined(self, parts: list[Any]) -> Any:
        if not parts:  # only rank 0 loads
            return None
        module = sys.modules["accelerate.data_loader"]
        return parts[0] if self._loader.split_batches else module.concatenate(parts, dim=0)


def dispatches(loader: object) -> bool:
    """Return whether rank 0 loads the batches of all ranks."""
    return any(base.__name__ == "DataLoaderDispatcher" for base in type(loader).__mro__)


def _batches_per_fetch(loader: Any) -> int:
    loads_for_all = dispatches(loader) and not loader.split_batches
    return loader.state.num_processes if loads_for_all else 1
