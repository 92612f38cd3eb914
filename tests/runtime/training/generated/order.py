"""Which samples each worker has in each step: the one thing that the plain loop is told by DistroML."""

from __future__ import annotations

from distroml.runtime.datasets.order.permutation import rank_slice, round_keys, sample_at
from tests.runtime.training.generated.job import Job

DIGEST, SEED = "generated", 0
LOADERS = ("loader", "batches", "sliced_batches")
"""Torch's DataLoader, a list of batches, and such a list with a ``slice_batch``."""
SOURCES = ("indexed", "stream", *LOADERS)


def loader_batches(job: Job, worker: int) -> list[list[int]]:
    """One epoch of a worker's own loader."""
    return [batch[worker :: job.workers] for batch in _batches(job, list(range(job.samples)))]


def order_of(job: Job) -> list[list[list[int]]]:
    steps: list[list[list[int]]] = []
    for epoch in range(job.steps):
        numbers, keys = list(range(job.samples)), round_keys(DIGEST, SEED, epoch)
        if job.source == "indexed":
            numbers = [sample_at(position, job.samples, keys) for position in numbers]
        for batch in _batches(job, numbers):
            steps.append([_share(job, batch, worker) for worker in range(job.workers)])
    return steps[: job.steps]


def _batches(job: Job, numbers: list[int]) -> list[list[int]]:
    return [numbers[at : at + job.batch_size] for at in range(0, len(numbers), job.batch_size)]


def _share(job: Job, batch: list[int], worker: int) -> list[int]:
    if job.source in LOADERS:
        return batch[worker :: job.workers]
    return batch[slice(*rank_slice(len(batch), worker, job.workers))]
