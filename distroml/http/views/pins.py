"""API representations of the dataset versions that a job has pinned."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from distroml.model import Job
from distroml.model.datasets.dataset import Lanes


class PinView(Struct, frozen=True, kw_only=True):
    """The version of a registered dataset that was pinned when the job was submitted."""

    dataset: Annotated[str, Meta(description="name and version, such as wiki@3")]
    digest: str
    samples: int
    weight: Annotated[float, Meta(description="weight relative to the other datasets of a mix")]
    lanes: Annotated[
        Lanes, Meta(description="parameters that, with digest and seed, determine the sample order")
    ]


def pin_views(job: Job) -> list[PinView]:
    return [
        PinView(
            dataset=pinned.dataset.reference,
            digest=pinned.dataset.digest,
            samples=pinned.dataset.extent.samples,
            weight=pinned.weight,
            lanes=pinned.lanes,
        )
        for pinned in job.datasets
    ]
