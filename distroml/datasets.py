"""Registered datasets as all parts know them: how files are read, a version, and what a job pins. Pure.

The log holds a few hundred bytes of each version. Its index, which lists files and chunks, is a blob.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

FormatName = Literal[
    "jsonl", "text", "csv", "parquet", "arrow", "webdataset", "mds", "tokens", "images"
]
BUILT_IN: Final = ("synthetic", "digits", "text")
"""Names that no registered dataset can have."""
MAX_PATTERNS = 32

_Patterns = Annotated[
    tuple[Annotated[str, Meta(min_length=1, max_length=255)], ...], Meta(max_length=MAX_PATTERNS)
]


class Parsing(Struct, frozen=True, gc=False, forbid_unknown_fields=True, kw_only=True):
    """Which files are a dataset's, and how they are read. What is null is found out from the files."""

    format: FormatName | None = None
    include: Annotated[
        _Patterns, Meta(description="only these files, as patterns of .gitignore's kind")
    ] = ()
    exclude: Annotated[_Patterns, Meta(description="not these files")] = ()
    on_error: Annotated[
        Literal["refuse", "skip"],
        Meta(description="what a broken line or sample does: end the registration, or be left out"),
    ] = "refuse"
    encoding: (
        Annotated[str, Meta(max_length=32, description="of text, such as utf-16 or latin-1")] | None
    ) = None
    delimiter: Annotated[str, Meta(min_length=1, max_length=1, description="of CSV")] | None = None
    decimal: Annotated[Literal[".", ","], Meta(description="of numbers in CSV")] | None = None
    header_line: (
        Annotated[int, Meta(ge=0, le=10_000, description="of CSV, from 1; 0: there is none")] | None
    ) = None
    dtype: (
        Annotated[str, Meta(max_length=16, description="of tokens in .bin files, such as uint16")]
        | None
    ) = None
    context: (
        Annotated[int, Meta(ge=1, le=2**24, description="tokens that a sample predicts")] | None
    ) = None
    chunk_bytes: Annotated[
        int,
        Meta(
            ge=256, le=2**28, description="size of the parts in which files are fetched and mixed"
        ),
    ] = 2**20


class Extent(Struct, frozen=True, gc=False, kw_only=True):
    """How large a dataset is."""

    files: int
    chunks: int
    samples: int
    size_bytes: int
    """Of its chunks, as they are stored."""
    largest_chunk_bytes: int


class DatasetVersion(Struct, frozen=True, gc=False, kw_only=True):
    """One version of a registered dataset. It never changes."""

    project: str
    name: str
    version: int
    url: str
    """The directory or prefix to which the names of its files are relative."""
    format: str
    digest: str
    """Of its index, and so of its contents. It does not depend on ``url``."""
    index: str
    """The tree that holds its index."""
    extent: Extent
    skipped: int = 0
    """Broken samples that were left out."""
    shuffle: bool = True
    shard_size: int | None = None
    """Fewest samples in a group of files that ``DatasetRegistry.get_shard`` deals out together."""
    created_at: float = 0.0
    created_by: str = ""
    log_index: int = 0
    """Of its commit. To a job, a name without a version means the newest one from before its submission."""

    @property
    def reference(self) -> str:
        return f"{self.name}@{self.version}"


class Lanes(Struct, frozen=True, gc=False, kw_only=True):
    """The parameters of an order of samples (``runtime.data.lanes``). Others give another result."""

    order: str = "lanes/1"
    """The algorithm; a name never changes its meaning."""
    count: int
    window_chunks: int
    """How many chunks of a lane are mixed at a time."""


class PinnedDataset(Struct, frozen=True, gc=False, kw_only=True):
    """One of the datasets that a job trains on, as it was meant when the job was submitted."""

    dataset: DatasetVersion
    lanes: Lanes
    weight: float = 1.0
    """Its share of the samples, relative to the others of a mix."""
