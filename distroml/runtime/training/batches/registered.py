"""Prefetched batches of registered datasets, ordered so that each logical shard needs only its own files."""

from __future__ import annotations

import hashlib
import weakref
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

import msgspec

from distroml.errors import InvalidDataset
from distroml.model.reports import DataCursor
from distroml.runtime.checkpoint.format.data_position import (
    MAX_PLACED_SHARDS,
    MAX_PLACES,
    DataPosition,
    DatasetRead,
    NextSample,
)
from distroml.runtime.datasets.reading.dataset import Dataset
from distroml.runtime.datasets.reading.feed import Feed
from distroml.runtime.training.batches.collated import Collate, difference, join
from distroml.runtime.training.batches.data_generators import seeded
from distroml.runtime.training.batches.indexed import BatchSource, LocalBatch, Ranks, schedule_of
from distroml.runtime.training.batches.ledger import digest_ids
from distroml.runtime.training.batches.pairs import Pair, stacked
from distroml.runtime.training.batches.parts import Cutting
from distroml.runtime.training.batches.sample_order import Indices

ORDER_VALUE, NAMES_VALUE = "order", "datasets"
"""Keys of ``RegisteredBatches.values``."""


@dataclass(frozen=True)
class Registered:
    """A registered dataset with the functions that turn its samples into a job's batches.

    Args:
        pair: converts a sample's fields to (inputs, targets). None leaves samples unchanged.
        collate: the adapter's collate function, or None for the default.
        draws: whether ``pair`` uses the global random generators.
    """

    dataset: Dataset
    pair: Callable[[Mapping[str, Any]], Pair] | None = None
    collate: Collate | None = None
    draws: bool = False

    def __len__(self) -> int:
        return len(self.dataset)

    def batch(self, indices: Indices) -> Any:
        samples = self.dataset.__getitems__(indices)
        try:
            return self.joined(samples)
        except Exception:
            self.explain_failure(samples, self.dataset.ids_at(indices))
            raise

    def explain_failure(self, samples: list[Any], ids: Indices) -> None:
        """Raise an error that names the sample for which ``joined`` has failed, if a subclass can tell."""

    def joined(self, samples: list[Any]) -> Any:
        """Collate samples into one batch, converting them to pairs first if required."""
        # A transform may have made pairs already.
        if self.pair is None or not isinstance(samples[0], Mapping):
            return join(samples, self.collate or self.dataset.collate)
        pairs = [self.pair(sample) for sample in samples]
        if self.collate is not None:
            return join(pairs, self.collate)
        try:
            return stacked(pairs)
        except ValueError:
            raise InvalidDataset(
                f"Samples could not be joined into a batch: {difference(pairs)}. dataset_options.side scales images; "
                "dataset_options.transform, or collate(self, samples) of an adapter, can pad."
            ) from None


class RegisteredBatches(BatchSource):
    """The batch source for a registered dataset.

    It lives as long as the process, so prefetched data also serves the next generation.

    Args:
        steps: the length of the run, or None to derive it from ``epochs``. Nothing is fetched beyond it.
        least_samples: the smallest batch that the model accepts (see ``min_batch``).
        parts: the maximum number of parts that each shard's batch is split into.
    """

    has_ids = True

    def __init__(
        self,
        data: Registered,
        batch_size: int,
        seed: int,
        *,
        steps: int | None = None,
        epochs: int = 1,
        drop_last: bool = False,
        least_samples: int = 1,
        parts: int = 1,
    ) -> None:
        self._cutting = Cutting(parts, least_samples)
        self._data, self._seed = data, seed
        self._schedule = schedule = schedule_of(len(data), batch_size, drop_last, least_samples)
        self.batches_per_epoch: int = schedule.batches_per_epoch
        self._feed = Feed(
            data.dataset, schedule, seed, end_step=steps or epochs * self.batches_per_epoch
        )
        weakref.finalize(self, self._feed.close)
        members = data.dataset.members
        order = [data.dataset.digest, [member.chosen_lanes for member in members], schedule, seed]
        self.digest = hashlib.sha256(msgspec.json.encode(order)).hexdigest()
        names = " + ".join(
            f"{member.name} ({member.chosen_lanes.count} lanes)" for member in members
        )
        self._values = {
            ORDER_VALUE: self.digest,
            NAMES_VALUE: f"{names} in batches of {batch_size} with seed {seed}",
        }

    def cursor(self, step: int) -> DataCursor:
        return self._schedule.cursor(step)

    def values(self) -> dict[str, Any]:
        """Return a digest and a description of the sample order. The position follows from the step alone."""
        return self._values

    def at(self, step: int, ranks: Ranks) -> list[LocalBatch]:
        cursor, shards, data = self.cursor(step), ranks.shards, self._data
        first, last = self._schedule.span(cursor)
        shares = self._feed.take(step, shards.mine, shards.count)
        parts = []
        for shard, share in zip(shards.mine, shares, strict=True):
            may_draw = data.draws or data.collate is not None
            with seeded(self._seed, "samples", step, shard) if may_draw else nullcontext():
                try:
                    batch = self._cutting.joined(data.joined, share.samples)
                except Exception:
                    data.explain_failure(share.samples, share.ids)
                    raise
            parts.append(
                LocalBatch(
                    batch=batch,
                    samples=0 if share.is_stand_in else len(share.samples),
                    batch_samples=last - first,
                    epoch=cursor.epoch,
                    ends_epoch=cursor.batch == self.batches_per_epoch - 1,
                    ids_digest=digest_ids(b"" if share.is_stand_in else share.ids.tobytes()),
                    ids=share.ids,
                )
            )
        return parts

    def position(self, step: int, shards: int) -> DataPosition:
        drawn = self._feed.drawn(step)
        places = self._feed.places(step, shards, range(min(shards, MAX_PLACED_SHARDS)))
        return DataPosition(
            datasets=[
                DatasetRead(
                    dataset=member.name,
                    digest=member.index.digest,
                    samples=member.index.extent.samples,
                    weight=member.weight,
                    lanes=member.chosen_lanes.count,
                    samples_consumed=consumed,
                )
                for member, consumed in zip(self._data.dataset.members, drawn, strict=True)
            ],
            samples_consumed=sum(drawn),
            batches_per_epoch=self.batches_per_epoch,
            shards=shards,
            places=[NextSample(**msgspec.structs.asdict(place)) for place in places[:MAX_PLACES]],
        )
