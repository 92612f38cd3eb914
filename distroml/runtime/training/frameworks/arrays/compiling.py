"""Ahead-of-time compilation on spare workers, so that other ranks need not wait for it during recovery."""

from __future__ import annotations

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.control.worker_side.error_text import summary_of
from distroml.runtime.datasets.order.permutation import rank_slice
from distroml.runtime.training.batches.indexed import Dataset
from distroml.runtime.training.batches.parts import Cutting
from distroml.runtime.training.frameworks.arrays.bridge import Bridge
from distroml.runtime.training.state.train_state import TrainState
from distroml.spec import JobSpec


def compile_ahead(bridge: Bridge, state: TrainState, dataset: Dataset | None) -> None:
    """Compile the training step and evaluation for every batch size that the job uses, logging any error.

    ``dataset`` is None for a stream, whose last batch has an unknown size.
    """
    try:
        for size in part_sizes(bridge.spec, None if dataset is None else len(dataset)):
            bridge.compile_step(state, size)
        if (holdout := bridge.holdout) is not None:
            for size in _batch_sizes(len(holdout), bridge.evaluation_batch):
                bridge.compile_evaluation(state, size)
    except Exception as error:
        # The error may be specific to these warm-up batches. If it is real, the training ranks report it.
        say(f"this spare could not compile its step ahead: {summary_of(error)}")


def part_sizes(spec: JobSpec, samples: int | None) -> list[int]:
    """Return the micro-batch sizes that workers compute.

    If the dataset length ``samples`` is known, this includes the sizes for the last batch of an epoch.
    """
    hyperparameters, workers = spec.hyperparameters, spec.resources.workers
    if samples is None or hyperparameters.drop_last:
        samples = hyperparameters.batch_size
    shards = {
        end - begin
        for batch in _batch_sizes(samples, hyperparameters.batch_size)
        for begin, end in (rank_slice(batch, shard, workers) for shard in range(workers))
    }
    cutting = Cutting(hyperparameters.accumulate)
    return sorted({end - begin for shard in shards - {0} for begin, end in cutting.spans(shard)})


def _batch_sizes(samples: int, size: int) -> set[int]:
    return {min(samples, size), samples % size} - {0}
