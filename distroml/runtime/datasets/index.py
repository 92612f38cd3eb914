"""The index of a dataset: its files, and the chunks that they are cut into. Pure.

A **chunk** is a run of whole samples of about a MiB: the unit of order, fetch, hash and cache. The index has a row for each
chunk and none for a sample, whose place in its chunk is found when that is read. It says nothing of where the files lie,
so the same files have the same digest, and the same order, on a disk and in a bucket.

Samples are numbered from 0 through the files in the order of their names. That number is a sample's **id**.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from functools import cached_property
from itertools import pairwise
from typing import Any, Final, TypeVar, get_args

import msgspec
import numpy as np
import zstandard
from blake3 import blake3
from msgspec import Struct
from numpy.typing import NDArray

from distroml.datasets import Extent, FormatName
from distroml.errors import UNDECODABLE, InvalidDataset
from distroml.runtime.datasets.value_types import ValueType

FORMAT: Final = 1
WITH_QUERY: Final = 2
"""The same with columns, casts or a filter, which a reader that knows only the first would ignore."""
HASH_BYTES: Final = 16
PREPARED: Final = "samples"
"""The format that only ``prepare`` writes and registers."""
MAX_INDEX_BYTES = 2 * 1024**3
"""Limit on an index once it is unpacked."""
MAX_FINDINGS = 100
MAX_WARNINGS = 20
MAX_LONGEST = 20
"""How many of each a summary keeps."""

_PIECE_BYTES: Final = 2**20
_ALWAYS_UNPACKED_BYTES: Final = 2**27
_MAX_RATIO: Final = 256
"""Hashes do not shrink, so no large index packs so well."""
_MAX_SUM: Final = 2.0**62
_SURROGATE: Final = re.compile("[\ud800-\udfff]")
_NO_PARTS: Final = frozenset({"", ".", ".."})

T = TypeVar("T")

FILE_ROW: Final = np.dtype(
    [
        ("size_bytes", "<i8"),
        ("note", "<i4"),
        ("shared_offset", "<i8"),
        ("shared_length", "<i8"),
        ("shared_hash", f"V{HASH_BYTES}"),
    ]
)
"""``note`` is a place in ``Index.notes``. ``shared`` is what all chunks of the file need, such as Parquet's footer."""
CHUNK_ROW: Final = np.dtype(
    [
        ("file", "<i4"),
        ("offset", "<i8"),
        ("length", "<i8"),
        ("rows", "<i8"),
        ("detail", "<i8"),
        ("hash", f"V{HASH_BYTES}"),
    ]
)
"""``rows`` is at least 1. ``detail`` is the format's own, such as the number of a row group or of the first line."""


class Span(Struct, frozen=True, gc=False, array_like=True):
    """Bytes of a file as they are stored, with all that is needed to fetch and verify them."""

    file: str
    file_bytes: int
    offset: int
    length: int
    hash: bytes


class Field(Struct, frozen=True, gc=False, omit_defaults=True):
    """One field of the samples."""

    name: str
    type: str
    """For people, such as ``int64``, ``string``, ``image`` or ``uint16[2049]``."""
    detail: ValueType | None = None
    """The type with its parts, where ``type`` does not say all. Older versions lack it."""
    is_index: bool = False
    """The files say that it numbers or names their rows. Like ``detail`` it follows from them, and is not in the digest."""
    classes: tuple[str, ...] = ()
    """The name of each label, where the files say them. Not in the digest either."""


class Finding(Struct, frozen=True, gc=False):
    """Something that was left out of a dataset."""

    file: str
    line: int
    """From 1; the number of the sample where a format has no lines; 0: the whole file."""
    reason: str


class Summary(Struct, frozen=True, kw_only=True):
    """What holds for a whole dataset."""

    format: str
    fields: tuple[Field, ...] = ()
    settings: dict[str, Any] = {}
    """What its format needs to decode any of its files, such as the types of columns or the names of classes."""
    longest: tuple[int, ...] = ()
    """Ids of the largest samples, the largest first."""
    skipped: int = 0
    findings: tuple[Finding, ...] = ()
    """The first of what was left out."""
    warnings: tuple[str, ...] = ()
    """Sentences about the registration, such as which files were passed over."""


@dataclass(frozen=True, eq=False)
class Index:
    """Files in the order of their names, and chunks in the order of files and offsets. A file may have no chunk."""

    summary: Summary
    names: list[str]
    files: NDArray[np.void]
    chunks: NDArray[np.void]
    notes: list[dict[str, Any]] = field(default_factory=list)
    """What a format needs to decode one file, such as its encoding. Files with equal notes share one."""

    @cached_property
    def digest(self) -> str:
        """Of the files and of how they are read. What is only told to people is no part of it."""
        summary = self.summary
        fields = tuple(Field(one.name, one.type) for one in summary.fields)
        content = Summary(format=summary.format, fields=fields, settings=summary.settings)
        return blake3(_plain(self, content)).hexdigest()

    @cached_property
    def first_ids(self) -> NDArray[np.int64]:
        """The id of each chunk's first sample, and then the number of samples."""
        return np.concatenate([[0], np.cumsum(self.chunks["rows"])]).astype(np.int64)

    @cached_property
    def extent(self) -> Extent:
        lengths = self.chunks["length"]
        return Extent(
            files=len(self.names),
            chunks=len(self.chunks),
            samples=int(self.first_ids[-1]),
            size_bytes=int(lengths.sum()),
            largest_chunk_bytes=int(lengths.max(initial=0)),
        )

    def chunks_of(self, ids: NDArray[np.int64]) -> NDArray[np.int64]:
        """The chunk of each sample."""
        return np.searchsorted(self.first_ids, ids, "right") - 1

    def samples_by_file(self) -> NDArray[np.int64]:
        firsts = np.searchsorted(self.chunks["file"], np.arange(len(self.names) + 1))
        return np.diff(self.first_ids[firsts])

    def place_of(self, sample: int) -> tuple[str, int]:
        """The file of a sample, and its number there, from 0."""
        file = self.chunks["file"][int(np.searchsorted(self.first_ids, sample, "right")) - 1]
        first = int(np.searchsorted(self.chunks["file"], file))
        return self.names[file], sample - int(self.first_ids[first])

    def span(self, chunk: int) -> Span:
        file, offset, length, _, _, digest = self.chunks[chunk].item()
        return Span(self.names[file], int(self.files["size_bytes"][file]), offset, length, digest)

    def shared_span(self, file: int) -> Span | None:
        size_bytes, _, offset, length, digest = self.files[file].item()
        return Span(self.names[file], size_bytes, offset, length, digest) if length else None


def hash_of(data: bytes | bytearray | memoryview) -> bytes:
    return blake3(data).digest(HASH_BYTES)


def name_problem(name: str) -> str:
    """Why no file of a dataset can be called so; empty if it can."""
    if _SURROGATE.search(name):
        return "is not UTF-8"
    if "\0" in name or not _NO_PARTS.isdisjoint(name.split("/")):
        return "is no plain path below the dataset's folder"
    return ""


class _Version(Struct, frozen=True):
    format: int


class _Packed(Struct, frozen=True, kw_only=True):
    format: int
    summary: Summary
    names: list[str]
    notes: list[dict[str, Any]]
    files: list[bytes]
    chunks: list[bytes]
    """Column by column, which packs far better than row by row."""


def encode(index: Index) -> bytes:
    return zstandard.compress(_plain(index, index.summary))


def decode(data: bytes) -> Index:
    """The index in these bytes, which need not be trusted.

    Raises:
        InvalidDataset: they are none that this version reads.
    """
    try:
        packed = unpack(data, _Packed)
        files, chunks = from_columns(packed.files, FILE_ROW), from_columns(packed.chunks, CHUNK_ROW)
        check_tables(packed.names, files, chunks, packed.notes)
        _check_plain(packed.summary.settings)
        index = Index(packed.summary, packed.names, files, chunks, packed.notes)
        if packed.summary.format not in (*get_args(FormatName), PREPARED):
            raise ValueError(
                f"this version does not know the format {packed.summary.format[:40]!r}"
            )
        if not all(0 <= sample < index.extent.samples for sample in packed.summary.longest):
            raise ValueError("it names samples that it does not have")
    except UNDECODABLE as error:
        raise InvalidDataset(f"This is not the index of a dataset: {error}.") from None
    return index


def unpack(data: bytes, kind: type[T]) -> T:
    """The index, or the part of one, in compressed bytes. Raises one of ``UNDECODABLE``."""
    limit_bytes = min(MAX_INDEX_BYTES, max(_ALWAYS_UNPACKED_BYTES, _MAX_RATIO * len(data)))
    try:
        # Piece by piece: a frame may claim any size, and that much would be allocated at once.
        reader, plain = zstandard.ZstdDecompressor().stream_reader(data), bytearray()
        while piece := reader.read(_PIECE_BYTES):
            plain += piece
            if len(plain) > limit_bytes:
                raise ValueError(f"unpacked it has more than {limit_bytes:,} bytes")
    except zstandard.ZstdError as error:
        raise ValueError(str(error)) from None
    if (found := msgspec.msgpack.decode(plain, type=_Version).format) not in (FORMAT, WITH_QUERY):
        raise ValueError(
            f"its format is {found}, and this version of DistroML reads {WITH_QUERY}; upgrade it"
        )
    return msgspec.msgpack.decode(plain, type=kind)


def to_columns(rows: NDArray[np.void]) -> list[bytes]:
    return [rows[name].tobytes() for name in rows.dtype.names or ()]


def from_columns(columns: list[bytes], row: np.dtype[np.void]) -> NDArray[np.void]:
    names = row.names or ()
    values = [np.frombuffer(one, row[name]) for name, one in zip(names, columns, strict=True)]
    if len({len(column) for column in values}) > 1:
        raise ValueError("its columns are not of one length")
    rows = np.zeros(len(values[0]), row)
    for name, column in zip(names, values, strict=True):
        rows[name] = column
    return rows


def check_tables(
    names: list[str], files: NDArray[np.void], chunks: NDArray[np.void], notes: list[dict[str, Any]]
) -> None:
    """Raise ``ValueError`` unless the tables fit each other, and lead to nothing but bytes of the dataset's files."""
    _check_plain(notes)
    for name in names:
        if problem := name_problem(name):
            raise ValueError(f"the name {name[:200]!r} {problem}")
    if len(files) != len(names) or any(one >= other for one, other in pairwise(names)):
        raise ValueError("its files are not those of its names, once each and in order")
    if not _within(files["note"], 0, len(notes) - 1) or not _within(
        chunks["file"], 0, len(files) - 1
    ):
        raise ValueError("it refers to a note or a file that it does not have")
    if (np.diff(chunks["file"]) < 0).any():
        raise ValueError("its chunks are not in the order of their files")
    sizes = files["size_bytes"]
    if not (
        _in_file(files["shared_offset"], files["shared_length"], sizes)
        and _in_file(chunks["offset"], chunks["length"], sizes[chunks["file"]])
    ):
        raise ValueError("a chunk lies outside of its file")
    if (chunks["rows"] < 1).any():
        raise ValueError("a chunk has no samples")
    if max(chunks[name].sum(dtype=np.float64) for name in ("rows", "length")) > _MAX_SUM:
        raise ValueError("it has more samples or bytes than can be counted")


def _check_plain(value: Any) -> None:
    try:
        msgspec.msgpack.encode(value, order="deterministic")
    except TypeError:
        raise ValueError("it has values of which no digest can be made") from None


def _within(values: NDArray[Any], lowest: Any, highest: Any) -> bool:
    return bool(((lowest <= values) & (values <= highest)).all())


def _in_file(offsets: NDArray[Any], lengths: NDArray[Any], sizes: NDArray[Any]) -> bool:
    return _within(offsets, 0, sizes) and _within(lengths, 0, sizes - offsets)


def _plain(index: Index, summary: Summary) -> bytes:
    packed = _Packed(
        format=WITH_QUERY if "query" in summary.settings else FORMAT,
        summary=summary,
        names=index.names,
        notes=index.notes,
        files=to_columns(index.files),
        chunks=to_columns(index.chunks),
    )
    return msgspec.msgpack.encode(packed, order="deterministic")
