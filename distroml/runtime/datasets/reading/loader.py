"""Produces batches in torch DataLoader workers, for samples that are expensive to decode or transform."""

from __future__ import annotations

import multiprocessing
from collections.abc import Iterable, Iterator
from typing import Any, Protocol

import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info


class BatchSource(Protocol):
    """A sequence of batches that several processes can produce in round-robin order."""

    def taken_by(self, worker: int, workers: int) -> Iterator[Any]:
        """Yield every ``workers``-th batch, starting with batch number ``worker``."""


class _InTurn(IterableDataset[Any]):  # type: ignore[misc]
    def __init__(self, batches: BatchSource) -> None:
        self._batches = batches

    def __iter__(self) -> Iterator[Any]:
        worker = get_worker_info()
        return self._batches.taken_by(worker.id, worker.num_workers)


def loaded(batches: BatchSource, workers: int) -> Iterator[Any]:
    """Produce batches in ``workers`` subprocesses, in the same order as a single process would."""
    loader: Iterable[Any] = DataLoader(
        _InTurn(batches),
        batch_size=None,
        num_workers=workers,
        multiprocessing_context=_start_method(),
        collate_fn=_as_it_is,
        generator=torch.Generator(),  # leaves the global generator untouched
    )
    return iter(loader)


def _start_method() -> str:
    """Return the multiprocessing start method: fork, unless the script has chosen a non-default one.

    Python 3.14's default, forkserver, would rerun the script's top-level code, and cannot pickle a lambda transform.
    """
    # Any use of multiprocessing, such as tqdm's lock, makes the default look as if it had been set.
    method, default = (
        multiprocessing.get_start_method(allow_none=True),
        multiprocessing.get_all_start_methods()[0],
    )
    return "fork" if method is None or method == default else method


def _as_it_is(batch: Any) -> Any:
    return batch
