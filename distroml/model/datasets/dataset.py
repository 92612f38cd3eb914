"""Records of registered datasets: parsing options, versions, and the versions that a job pins.

The log holds a few hundred bytes of each version. Its index, which lists files and chunks, is a blob.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct
from msgspec.structs import replace

from distroml.common.text.lookalikes import lookalike
from distroml.common.text.suggestions import MAX_SHOWN
from distroml.errors import NotFound
from distroml.spec.messages import NAME_RULE
from distroml.spec.names import BUILT_IN, parse_reference

FormatName = Literal[
    "jsonl",
    "text",
    "csv",
    "parquet",
    "arrow",
    "webdataset",
    "mds",
    "tokens",
    "images",
    "audio",
    "npy",
]
Quote = Literal["double", "single", "none"]
Escape = Literal["quoted", "all", "none"]
Orient = Literal["lines", "records", "columns", "index", "split", "table", "values"]
Partitions = Literal["typed", "strings", "none"]
MissingShards = Literal["warn", "refuse", "ignore"]
SampleBy = Literal["line", "paragraph", "document"]
MAX_PATTERNS = 32
MAX_COLUMNS = 256
MAX_LISTED: Final = 8
"""The maximum number of versions that an error message lists."""

_LIKENESS: Final = 0.7

_Text = Annotated[str, Meta(min_length=1, max_length=255)]
_Patterns = Annotated[tuple[_Text, ...], Meta(max_length=MAX_PATTERNS)]
MAX_PINS: Final = 32
"""The number of paths that one job can pin."""
MAX_OPENS: Final = 4
"""The number of times that a restarted process can open a path and get its pinned files."""


class Parsing(Struct, frozen=True, gc=False, forbid_unknown_fields=True, kw_only=True):
    """Options that select a dataset's files and control how they are parsed. Null options are detected from the files."""

    format: FormatName | None = None
    include: Annotated[
        _Patterns, Meta(description="only these files, as .gitignore-style patterns")
    ] = ()
    exclude: Annotated[
        _Patterns, Meta(description="files to skip, as .gitignore-style patterns")
    ] = ()
    on_error: Annotated[
        Literal["refuse", "skip"],
        Meta(description="whether a malformed line or sample fails the registration or is skipped"),
    ] = "refuse"
    encoding: (
        Annotated[str, Meta(max_length=32, description="text encoding, such as utf-16 or latin-1")]
        | None
    ) = None
    delimiter: (
        Annotated[str, Meta(min_length=1, max_length=1, description="CSV field delimiter")] | None
    ) = None
    decimal: Annotated[Literal[".", ","], Meta(description="decimal separator in CSV")] | None = (
        None
    )
    header_line: (
        Annotated[
            int,
            Meta(
                ge=0, le=10_000, description="line of the CSV header, counted from 1; 0: no header"
            ),
        ]
        | None
    ) = None
    dtype: (
        Annotated[str, Meta(max_length=16, description="token type of .bin files, such as uint16")]
        | None
    ) = None
    context: (
        Annotated[
            int, Meta(ge=1, le=2**24, description="context length: tokens predicted per sample")
        ]
        | None
    ) = None
    chunk_bytes: Annotated[
        int,
        Meta(ge=256, le=2**28, description="size of a chunk, the unit of fetching and shuffling"),
    ] = 2**20
    quote: Annotated[Quote, Meta(description="quote character of CSV values")] | None = None
    escape: (
        Annotated[
            Escape, Meta(description="the CSV values in which a backslash is an escape character")
        ]
        | None
    ) = None
    orient: (
        Annotated[Orient, Meta(description="how a JSON file holds its samples, in pandas' terms")]
        | None
    ) = None
    records_key: (
        Annotated[
            str,
            Meta(
                min_length=1,
                max_length=255,
                description="key under which a JSON file lists its samples",
            ),
        ]
        | None
    ) = None
    partitions: (
        Annotated[Partitions, Meta(description="how folder names such as year=2024 become fields")]
        | None
    ) = None
    missing_shards: Annotated[
        MissingShards,
        Meta(description="action if file names show that shards are missing"),
    ] = "warn"
    images: (
        Annotated[
            Literal["rgb", "stored", "bytes"],
            Meta(
                description="whether images are decoded to RGB (default), keep their stored values, or stay encoded"
            ),
        ]
        | None
    ) = None
    audio: (
        Annotated[
            Literal["decoded", "bytes"],
            Meta(description="whether audio is decoded to waveforms (default) or stays encoded"),
        ]
        | None
    ) = None
    sample_by: (
        Annotated[SampleBy, Meta(description="unit of a text file that forms one sample")] | None
    ) = None
    split: (
        Annotated[_Text, Meta(description="only the files of this split, such as train")] | None
    ) = None
    subset: (
        Annotated[_Text, Meta(description="the configuration of a hub dataset that has several")]
        | None
    ) = None
    columns: (
        Annotated[
            tuple[_Text, ...],
            Meta(min_length=1, max_length=MAX_COLUMNS, description="only these fields"),
        ]
        | None
    ) = None
    casts: (
        Annotated[
            dict[_Text, _Text],
            Meta(
                min_length=1,
                max_length=MAX_COLUMNS,
                description="type to convert each field to, such as float32",
            ),
        ]
        | None
    ) = None
    filter: (
        Annotated[
            str,
            Meta(
                min_length=1,
                max_length=2048,
                description="only the samples for which this condition holds",
            ),
        ]
        | None
    ) = None


class Extent(Struct, frozen=True, gc=False, kw_only=True):
    """The size of a dataset in files, chunks, samples and bytes."""

    files: int
    chunks: int
    samples: int
    size_bytes: int
    """The total stored size of the chunks."""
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
    """The digest of the index, and thus of the contents. It does not depend on ``url``."""
    index: str
    """The tree that holds its index."""
    extent: Extent
    skipped: int = 0
    """The number of malformed samples that were skipped."""
    shuffle: bool = True
    shard_size: int | None = None
    """The minimum number of samples in a group of files that ``DatasetRegistry.get_shard`` assigns together."""
    created_at: float = 0.0
    created_by: str = ""
    log_index: int = 0
    """The log index of this version's commit.

    A job resolves a bare name to the newest version from before its submission.
    """

    @property
    def reference(self) -> str:
        return f"{self.name}@{self.version}"


class Lanes(Struct, frozen=True, gc=False, kw_only=True):
    """The parameters of a sample order (``order.lanes``). Changing them changes the training result."""

    order: str = "lanes/1"
    """The algorithm; a name never changes its meaning."""
    count: int
    window_chunks: int
    """The number of chunks that are shuffled together within a lane, one of the dataset's equal ranges."""


class Pin(Struct, frozen=True, gc=False, kw_only=True):
    """The compact form of a ``PinnedDataset`` in a submission. The replicated state has the version's details."""

    name: str
    version: int
    lanes: Lanes
    weight: float = 1.0

    @property
    def reference(self) -> str:
        return f"{self.name}@{self.version}"


class PinnedDataset(Struct, frozen=True, gc=False, kw_only=True):
    """A dataset version that a job trains on, fixed when the job was submitted."""

    dataset: DatasetVersion
    lanes: Lanes
    weight: float = 1.0
    """The dataset's share of the samples, relative to the other datasets of a mix."""

    @property
    def pin(self) -> Pin:
        name, version = self.dataset.name, self.dataset.version
        return Pin(name=name, version=version, lanes=self.lanes, weight=self.weight)


class PathPin(Struct, frozen=True, gc=False, kw_only=True):
    """The dataset contents that a job found at a path or URL with one set of options.

    They are pinned so that a restart reads the same samples.
    """

    digest: str
    """The digest of the dataset's index."""
    tree: str
    """The tree that holds the list of its files."""
    generation: int
    """The generation that found these contents; 0 if the pin is inherited from another job."""
    opens: int = 1
    """How many times one process has opened the path. An open beyond that count looks for new files."""
    varies: bool = False
    """Whether the job saw different contents without a restart, so that it is unknown which of them a save belongs to.
    """

    @property
    def is_inherited(self) -> bool:
        """Whether the pin came from another job.

        Changed contents then only cause a warning, since files may have been added on purpose.
        """
        return self.generation == 0


def updated_pin(pin: PathPin | None, found: PathPin) -> PathPin:
    """Return a path's pin after a process opened the path and saw the contents ``found``. Idempotent."""
    if pin is not None and not pin.is_inherited:
        if pin.varies or found.generation < pin.generation:
            return pin
        if found.digest == pin.digest:
            return replace(pin, opens=min(max(pin.opens, found.opens), MAX_OPENS))
        if found.generation == pin.generation or found.opens > pin.opens:
            return replace(pin, varies=True)
    # This is the first open, or a restart could not use the pinned files.
    return replace(found, opens=min(found.opens, MAX_OPENS))


class Catalog(Struct, frozen=True, gc=False, kw_only=True):
    """The datasets of one project."""

    versions: dict[str, tuple[DatasetVersion, ...]] = {}
    """The versions of each dataset, oldest first. Every listed name has at least one."""
    numbers: dict[str, int] = {}
    """The highest version number that each name ever had, so that numbers are never reused."""

    def all_versions(self) -> Iterator[DatasetVersion]:
        return chain.from_iterable(self.versions.values())


Catalogs = Mapping[str, Catalog]
"""The catalog of each project, by project name."""


def name_problem(name: str) -> str:
    """Return a sentence that explains why ``name`` is not a valid dataset name, or "" if it is valid."""
    if name in BUILT_IN:
        return f"'{name}' is the name of a built-in dataset; choose another."
    if "@" in name:
        return f"{name[:MAX_SHOWN]!r} has an '@'; give the name alone, since the cluster numbers the versions."
    if parse_reference(name) is None:
        return (
            f"The name of a dataset is {NAME_RULE}; {name[:MAX_SHOWN]!r} is not.{lookalike(name)}"
        )
    return ""


def versions_of(shelves: Catalogs, project: str, name: str) -> tuple[DatasetVersion, ...]:
    catalog = shelves.get(project)
    return catalog.versions.get(name, ()) if catalog else ()


def resolve(
    shelves: Catalogs, project: str, reference: str, before_index: int | None = None
) -> DatasetVersion:
    """Resolve a reference such as ``wiki`` or ``wiki@3`` to a dataset version of a project.

    Args:
        shelves: the dataset catalog of each project.
        before_index: if set, a bare name resolves to the newest version committed before this log index.

    Raises:
        NotFound: there is no such dataset or version. The message suggests alternatives.
    """
    wanted = parse_reference(reference)
    versions = versions_of(shelves, project, wanted.name) if wanted else ()
    if wanted is None or not versions:
        raise NotFound(_unknown(shelves.get(project, Catalog()), project, reference))
    for candidate in reversed(versions):
        is_in_time = before_index is None or candidate.log_index < before_index
        if candidate.version == wanted.version or (wanted.version is None and is_in_time):
            return candidate
    if wanted.version is None:
        raise NotFound(
            f"Dataset '{wanted.name}' has no version from before the job was submitted; name one, such as "
            f"{versions[-1].reference}."
        )
    was_removed = wanted.version <= shelves[project].numbers[wanted.name]
    raise NotFound(
        f"{reference} {'was removed' if was_removed else 'does not exist'}; project '{project}' has "
        f"{listed(versions)}."
    )


def listed(versions: Sequence[DatasetVersion]) -> str:
    """Format the newest ``MAX_LISTED`` versions for an error message."""
    more = len(versions) - MAX_LISTED
    newest = ", ".join(version.reference for version in versions[-MAX_LISTED:])
    return f"{newest} and {more} older" if more > 0 else newest


def _unknown(shelf: Catalog, project: str, reference: str) -> str:
    from difflib import get_close_matches  # needed only for error messages

    name, at, _ = reference[:MAX_SHOWN].partition("@")
    if at and name in shelf.versions:
        return f"{reference[:MAX_SHOWN]!r} names no version; project '{project}' has {listed(shelf.versions[name])}."
    close = get_close_matches(name, (*shelf.versions, *BUILT_IN), n=1, cutoff=_LIKENESS)
    perhaps = f" (perhaps {close[0]} was meant)" if close and close[0] != name else ""
    return (
        f"Project '{project}' has no dataset {name!r}{perhaps}. 'distroml dataset ls' lists those that it has, "
        "'distroml dataset add' registers one."
    )
