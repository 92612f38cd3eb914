"""The request and response types of previews. They do not need numpy, which a node may not have."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

MAX_RESPONSE_BYTES: Final = 2**20
MAX_SAMPLES: Final = 100

Which = Literal["first", "random", "longest"]


class Wanted(Struct, frozen=True, kw_only=True):
    """The parameters that select the samples of a preview."""

    which: Which = "first"
    count: int = 10
    at: int = 0
    seed: int = 0


class PreviewField(Struct, frozen=True):
    """One field of the samples."""

    name: str
    type: str


class PreviewValue(Struct, frozen=True):
    """A human-readable rendering of one value in a sample."""

    kind: Literal["text", "json", "array", "bytes", "image"]
    text: Annotated[str, Meta(description="the value, possibly truncated; for an image, its size")]
    truncated: bool = False
    thumbnail: Annotated[str | None, Meta(description="thumbnail of an image, as a data: URL")] = (
        None
    )


class PreviewSample(Struct, frozen=True, kw_only=True):
    """One previewed sample and its location in the dataset."""

    id: Annotated[int, Meta(description="zero-based index of the sample in the dataset")]
    file: str
    number: Annotated[int, Meta(description="zero-based index of the sample in the file")]
    size_bytes: Annotated[int, Meta(description="size of the sample's decoded values")]
    values: dict[str, PreviewValue]


class Preview(Struct, frozen=True, kw_only=True):
    """A human-readable selection of a dataset's samples."""

    dataset: Annotated[str, Meta(description="name and version, such as wiki@3")]
    fields: list[PreviewField]
    samples: list[PreviewSample]
    truncated: Annotated[
        bool, Meta(description="whether samples were omitted because of a size or processing limit")
    ]
