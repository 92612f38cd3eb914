"""Creates a run's batch source from the adapter's dataset, stream or data loaders."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from distroml.errors import DistroMLError, InvalidDataset
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.adapter.base import overrides
from distroml.runtime.training.batches.indexed import BatchSource, IndexedBatches
from distroml.runtime.training.batches.loaded import LoadedBatches, collating_in_parts
from distroml.runtime.training.batches.parts import Cutting, is_slice_hook
from distroml.runtime.training.batches.registered import (
    NAMES_VALUE,
    ORDER_VALUE,
    Registered,
    RegisteredBatches,
)
from distroml.runtime.training.batches.streamed import StreamedBatches
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.values.seeding import seed_build
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.worker.prepared import DATA, Prepared


def open_source(prepared: Prepared, dist: Dist) -> BatchSource:
    """Return the batch source for a generation. All ranks call this together, after ``set_up``.

    Data loaders belong to logical shards, so each generation builds its own. Other sources live as long as the process.
    """
    spec, knobs = prepared.plan.spec, prepared.plan.spec.hyperparameters
    if prepared.dataset is None and prepared.stream is None:
        slices_itself = overrides(type(prepared.adapter), "slice_batch") and is_slice_hook(
            prepared.adapter.slice_batch
        )
        return LoadedBatches(
            lambda shard: _build_loader(prepared, shard, dist.shards.count),
            spec.seed,
            dist,
            drop_last=knobs.drop_last,
            checks_rows=knobs.accumulate > 1
            and not slices_itself
            and arithmetic_flags.accumulates_by_samples(),
        )
    if prepared.source is None:
        if isinstance(prepared.dataset, Registered):
            prepared.source = RegisteredBatches(
                prepared.dataset,
                knobs.batch_size,
                spec.seed,
                steps=spec.steps,
                epochs=knobs.epochs,
                drop_last=knobs.drop_last,
                least_samples=prepared.least_samples,
                parts=knobs.accumulate,
            )
        elif prepared.dataset is not None:
            prepared.source = IndexedBatches(
                prepared.dataset,
                knobs.batch_size,
                spec.seed,
                drop_last=knobs.drop_last,
                least_samples=prepared.least_samples,
                parts=knobs.accumulate,
            )
        else:
            prepared.source = StreamedBatches(
                prepared.stream,
                lambda: _build_stream(prepared),
                prepared.adapter.collate,
                knobs.batch_size,
                spec.seed,
                drop_last=knobs.drop_last,
                least_samples=prepared.least_samples,
                parts=knobs.accumulate,
            )
    return prepared.source


def resume(source: BatchSource, run: Run, *, is_of_another_job: bool, rank: int) -> None:
    """Restore ``source`` to the data position of ``run``.

    Raises:
        InvalidDataset: earlier steps used different registered datasets or a different order. If the state comes from
            another job, rank 0 only logs this.
    """
    before, now = run.data, source.values()
    if run.state.step and before.get(ORDER_VALUE) != now.get(ORDER_VALUE):
        was, will = (
            values.get(NAMES_VALUE, "data that is not registered") for values in (before, now)
        )
        change = f"The first {run.state.step} steps have read {was}, and the next would read {will}"
        if not is_of_another_job:
            raise InvalidDataset(
                f"{change}. A job must keep its data; for other data submit one with init_from."
            )
        if rank == 0:
            say(
                f"distroml: {change}. Training continues at that step of the new order, so in this epoch samples may be left out or "
                "come twice. init_from.weights_only begins at step 0."
            )
        run.data = dict(now)
    source.recall(run.data)


def _build_loader(prepared: Prepared, shard: int, shards: int) -> Iterable[Any]:
    spec = prepared.plan.spec
    seed_build(spec.seed, DATA)  # the same for all shards, so random splits agree
    loader = prepared.adapter.build_dataloader(spec, shard, shards)
    if loader is None:
        raise DistroMLError(
            f"build_dataloader returned nothing for shard {shard} of {shards}. It must return an iterable of batches for "
            "each shard; leave it out where build_dataset is to be used."
        )
    return collating_in_parts(
        loader, Cutting(spec.hyperparameters.accumulate, prepared.least_samples)
    )


def _build_stream(prepared: Prepared) -> Any:
    spec = prepared.plan.spec
    seed_build(spec.seed, DATA)
    return prepared.adapter.build_dataset(spec)
