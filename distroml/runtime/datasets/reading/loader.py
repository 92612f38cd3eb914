"""Batches made in the worker processes of torch's DataLoader, for samples that are costly to decode or transform."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

if TYPE_CHECKING:
    from distroml.runtime.datasets.reading.batches import Batches


class _InTurn(IterableDataset[Any]):  # type: ignore[misc]
    def __init__(self, batches: Batches) -> None:
        self._batches = batches

    def __iter__(self) -> Iterator[Any]:
        worker = get_worker_info()
        return self._batches.taken_by(worker.id, worker.num_workers)


def loaded(batches: Batches, workers: int) -> Iterator[Any]:
    """The same batches in the same order as one process gives."""
    loader = DataLoader(
        _InTurn(batches),
        batch_size=None,
        num_workers=workers,
        collate_fn=_as_it_is,
        generator=torch.Generator(),  # or it would draw from the global one
    )
    return iter(loader)


def _as_it_is(batch: Any) -> Any:
    return batch
