"""A human-readable record of a checkpoint's position in its registered datasets.

A run resumes from its step number alone. The position is saved as well so that it can be shown without the dataset's
index.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from distroml.common.decoders import convert

POSITION_VALUE = "distroml.data"
"""Key of the data position among a state's values."""
MAX_PLACED_SHARDS = 64
MAX_PLACES = 256


class DatasetRead(Struct, frozen=True, kw_only=True):
    """One of the datasets that a run reads."""

    dataset: Annotated[str, Meta(description="name and version, such as wiki@3")]
    digest: str
    samples: int
    weight: float
    lanes: int
    samples_consumed: Annotated[int, Meta(description="samples consumed across all epochs")]


class NextSample(Struct, frozen=True, kw_only=True):
    """The first sample that a logical shard reads from a dataset in the next step."""

    shard: int
    dataset: str
    epoch: Annotated[
        int, Meta(description="epoch of this dataset; each dataset in a mix has its own")
    ]
    file: str
    sample: Annotated[int, Meta(description="zero-based index of the sample in the file")]
    id: Annotated[int, Meta(description="zero-based index of the sample in the dataset")]


class DataPosition(Struct, frozen=True, kw_only=True):
    """How far a run has read its registered datasets."""

    datasets: list[DatasetRead]
    samples_consumed: int
    batches_per_epoch: int
    shards: Annotated[int, Meta(description="number of logical shards per batch")]
    places: Annotated[
        list[NextSample],
        Meta(
            description=f"next samples of the first {MAX_PLACED_SHARDS} shards; at most {MAX_PLACES} entries"
        ),
    ]


def position_in(values: Mapping[str, Any]) -> DataPosition | None:
    """Return the data position in a manifest's values, or None if it is missing or malformed."""
    try:
        return convert(values.get(POSITION_VALUE), DataPosition)
    except msgspec.ValidationError:
        return None
