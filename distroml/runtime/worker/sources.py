"""From what the user's adapter brings (an indexed dataset, a stream, data loaders) to the source of a run's batches."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from distroml.errors import DistroMLError
from distroml.runtime.training.batches.indexed import BatchSource, IndexedBatches
from distroml.runtime.training.batches.loaded import LoadedBatches
from distroml.runtime.training.batches.streamed import StreamedBatches
from distroml.runtime.training.dist import Dist
from distroml.runtime.training.state.seeding import seed_build
from distroml.runtime.worker.prepared import DATA, Prepared


def open_source(prepared: Prepared, dist: Dist) -> BatchSource:
    """The batches of a generation. All ranks call this at the same time, after ``set_up``.

    Data loaders belong to logical shards, so each generation has its own. All else lives as long as the process.
    """
    spec, knobs = prepared.plan.spec, prepared.plan.spec.hyperparameters
    if prepared.dataset is None and prepared.stream is None:
        return LoadedBatches(
            lambda shard: _build_loader(prepared, shard, dist.shards.count),
            spec.seed,
            dist,
            drop_last=knobs.drop_last,
        )
    if prepared.source is None:
        if prepared.dataset is not None:
            prepared.source = IndexedBatches(
                prepared.dataset,
                knobs.batch_size,
                spec.seed,
                drop_last=knobs.drop_last,
                least_samples=prepared.least_samples,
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
            )
    return prepared.source


def _build_loader(prepared: Prepared, shard: int, shards: int) -> Iterable[Any]:
    spec = prepared.plan.spec
    seed_build(spec.seed, DATA)  # the same for all shards, so random splits agree
    loader = prepared.adapter.build_dataloader(spec, shard, shards)
    if loader is None:
        raise DistroMLError(
            f"build_dataloader returned nothing for shard {shard} of {shards}. It must return an iterable of batches for "
            "each shard; leave it out where build_dataset is to be used."
        )
    return loader


def _build_stream(prepared: Prepared) -> Any:
    spec = prepared.plan.spec
    seed_build(spec.seed, DATA)
    return prepared.adapter.build_dataset(spec)
