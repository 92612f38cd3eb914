"""What the API shows of the datasets that a job has pinned. Pure."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from distroml.model import Job
from distroml.model.datasets.dataset import Lanes


class PinView(Struct, frozen=True, kw_only=True):
    """A registered dataset as it was meant when the job was submitted."""

    dataset: Annotated[str, Meta(description="name and version, such as wiki@3")]
    digest: str
    samples: int
    weight: Annotated[float, Meta(description="relative to the others of a mix")]
    lanes: Annotated[
        Lanes, Meta(description="with digest and seed, they give the order of samples")
    ]


def pin_views(job: Job) -> list[PinView]:
    return [
        PinView(
            dataset=one.dataset.reference,
            digest=one.dataset.digest,
            samples=one.dataset.extent.samples,
            weight=one.weight,
            lanes=one.lanes,
        )
        for one in job.datasets
    ]
