"""The index of a dataset: its files and the chunks that they are split into.

A **chunk** is about 1 MiB of consecutive whole samples, and is the unit of ordering, fetching, hashing and caching. The
index has one row per chunk; samples are located when their chunk is read. It does not record where the files are
stored, so the same files have the same digest and sample order on a disk and in a bucket.

Samples are numbered from 0 across the files, sorted by name. That number is the sample's **id**.

A stored index is one MessagePack map, compressed with Zstandard; ``_Packed`` lists its keys. The file table and the
chunk table are stored by column, with the types of ``FILE_ROW`` and ``CHUNK_ROW``. A hash is 16 bytes of BLAKE3.

Ten million chunks take 500 MiB, so readers memory-map large tables from a temporary file. Use ``paging.blocks`` to
iterate over a whole table, and call ``Index.release_pages`` after looking up rows.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import pairwise
from types import SimpleNamespace
from typing import Any, Final, TypeVar, get_args

import msgspec
import numpy as np
import zstandard
from blake3 import blake3
from msgspec import Struct
from numpy.typing import NDArray

from distroml.common.decoders import decode_msgpack
from distroml.errors import UNDECODABLE, InvalidDataset
from distroml.model.datasets.dataset import Extent, FormatName
from distroml.runtime.datasets.order import paging
from distroml.runtime.datasets.order.sums import PrefixSums
from distroml.runtime.datasets.schema.value_types import ValueType
from distroml.runtime.datasets.spooling import spooled

FORMAT: Final = 1
WITH_QUERY: Final = 2
"""The format version of indexes with columns, casts or a filter, which a version 1 reader would silently ignore."""
HASH_BYTES: Final = 16
PREPARED: Final = "samples"
"""The format that only ``prepare`` writes and registers."""
MAX_INDEX_BYTES = 2 * 1024**3
"""The maximum decompressed size of an index."""
MAX_FINDINGS = 100
MAX_WARNINGS = 20
MAX_LONGEST = 20
"""The maximum numbers of skipped items (findings), warnings and largest samples that a summary lists."""

_PIECE_BYTES: Final = 2**20
_NAMES_AT_ONCE: Final = 4096
_ALWAYS_UNPACKED_BYTES: Final = 2**27
_MAX_RATIO: Final = 256
"""The maximum compression ratio of a large index. Hashes do not compress, so a valid index never reaches it."""
_MAX_SUM: Final = 2.0**62
_FIXMAP: Final = 0x80
_BINS: Final = ((0xC4, 1), (0xC5, 2), (0xC6, 4))
"""MessagePack's bin markers, each with the width of its length field."""
_SURROGATE: Final = re.compile("[\ud800-\udfff]")
_NO_PARTS: Final = frozenset({"", ".", ".."})

T = TypeVar("T")
_Join = Callable[[Iterable[bytes]], memoryview]

FILE_ROW: Final = np.dtype(
    [
        ("size_bytes", "<i8"),
        ("note", "<i4"),
        ("shared_offset", "<i8"),
        ("shared_length", "<i8"),
        ("shared_hash", f"V{HASH_BYTES}"),
    ]
)
"""A row of the file table.

``note`` indexes ``Index.notes``. The ``shared`` range is needed by all chunks of the file, like Parquet's footer.
"""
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
"""A row of the chunk table. ``rows`` is at least 1; ``detail`` is format-specific, such as the first line number."""


class Span(Struct, frozen=True, gc=False, array_like=True):
    """A byte range of a stored file, with everything needed to fetch and verify it."""

    file: str
    file_bytes: int
    offset: int
    length: int
    hash: bytes


class Field(Struct, frozen=True, gc=False, omit_defaults=True):
    """One field of the samples."""

    name: str
    type: str
    """The human-readable type, such as ``int64``, ``string``, ``image`` or ``uint16[2049]``."""
    detail: ValueType | None = None
    """The structured type, if ``type`` does not describe it fully. Older dataset versions do not have it."""
    is_index: bool = False
    """Whether the files mark this field as their row index. Like ``detail``, this is not part of the digest."""
    classes: tuple[str, ...] = ()
    """The class name of each label, if the files declare them. This is not part of the digest."""


class Finding(Struct, frozen=True, gc=False):
    """A file, line or sample that was left out of a dataset, with the reason."""

    file: str
    line: int
    """The 1-based line number, or sample number in formats without lines. 0 means the whole file."""
    reason: str


class Summary(Struct, frozen=True, kw_only=True):
    """The dataset-wide part of an index: format, fields, settings and the results of registration."""

    format: str
    fields: tuple[Field, ...] = ()
    settings: dict[str, Any] = {}
    """The settings that the format needs to decode any file, such as column types or class names."""
    longest: tuple[int, ...] = ()
    """Ids of the largest samples, the largest first."""
    skipped: int = 0
    findings: tuple[Finding, ...] = ()
    """The first files, lines and samples that were left out."""
    warnings: tuple[str, ...] = ()
    """Warnings from the registration, such as which files were skipped."""


@dataclass(frozen=True, eq=False)
class Index:
    """A dataset's files, sorted by name, and its chunks, sorted by file and offset. A file may have no chunks."""

    summary: Summary
    names: list[str]
    files: NDArray[np.void]
    chunks: NDArray[np.void]
    notes: list[dict[str, Any]] = field(default_factory=list)
    """Per-file decoding metadata, such as the encoding. Files with identical metadata share one entry."""

    @cached_property
    def digest(self) -> str:
        """The hash of the files' contents and decoding settings, excluding purely informational data."""
        summary = self.summary
        fields = tuple(Field(field.name, field.type) for field in summary.fields)
        content = Summary(format=summary.format, fields=fields, settings=summary.settings)
        hasher = blake3()
        for piece in _plain(self, content):
            hasher.update(piece)
        return hasher.hexdigest()

    @cached_property
    def ids(self) -> PrefixSums:
        """The id of each chunk's first sample, followed by the total number of samples."""
        return PrefixSums(self.chunks["rows"])

    @cached_property
    def extent(self) -> Extent:
        samples = size_bytes = largest_bytes = 0
        for block in paging.blocks(self.chunks):
            samples += int(block["rows"].sum())
            size_bytes += int(block["length"].sum())
            largest_bytes = max(largest_bytes, int(block["length"].max()))
        return Extent(
            files=len(self.names),
            chunks=len(self.chunks),
            samples=samples,
            size_bytes=size_bytes,
            largest_chunk_bytes=largest_bytes,
        )

    def first_id(self, chunk: int) -> int:
        """Return the id of a chunk's first sample."""
        return int(self.ids.before(np.array([chunk]))[0])

    def chunks_of(self, ids: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return the number of the chunk that holds each sample id."""
        return self.ids.find(ids)

    def samples_by_file(self) -> NDArray[np.int64]:
        firsts = np.searchsorted(self.chunks["file"], np.arange(len(self.names) + 1))
        return np.diff(self.ids.before(firsts))

    def place_of(self, sample: int) -> tuple[str, int]:
        """Return the name of a sample's file and the sample's 0-based position in it."""
        files = self.chunks["file"]
        file = files[self.ids.find(np.array([sample]))[0]]
        first = bisect_left(files, file)  # numpy would copy the column
        paging.release_pages(files)
        return self.names[file], sample - self.first_id(first)

    def release_pages(self) -> None:
        """Release the resident pages of the memory-mapped tables."""
        paging.release_pages(self.files)
        paging.release_pages(self.chunks)

    def span(self, chunk: int) -> Span:
        file, offset, length, _, _, digest = self.chunks[chunk].item()
        return Span(self.names[file], int(self.files["size_bytes"][file]), offset, length, digest)

    def shared_span(self, file: int) -> Span | None:
        size_bytes, _, offset, length, digest = self.files[file].item()
        return Span(self.names[file], size_bytes, offset, length, digest) if length else None


def hash_of(data: bytes | bytearray | memoryview) -> bytes:
    return blake3(data).digest(HASH_BYTES)


def name_problem(name: str) -> str:
    """Return why ``name`` is not a valid name for a dataset file, or an empty string if it is valid."""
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
    files: list[memoryview]
    chunks: list[memoryview]
    """The chunk table, stored by column because that compresses far better than by row."""


def encode(index: Index) -> bytes:
    return zstandard.compress(b"".join(_plain(index, index.summary)))


def decode(data: bytes) -> Index:
    """Decode and validate an index from untrusted bytes.

    Raises:
        InvalidDataset: the data is not an index that this version can read.
    """
    return _decoded(data, len(data), _in_memory)


def decode_stream(read: Callable[[int], bytes], size_bytes: int) -> Index:
    """Decode and validate an index from a stream. A large index is mapped read-only from a temporary file."""
    join = partial(spooled, what="The index of a dataset")
    return _decoded(SimpleNamespace(read=read), size_bytes, join)


def _decoded(source: Any, size_bytes: int, join: _Join) -> Index:
    try:
        packed = _parsed(join(_unpacked(source, size_bytes)), _Packed)
        files = from_columns(packed.files, FILE_ROW, join)
        chunks = from_columns(packed.chunks, CHUNK_ROW, join)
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
    index.release_pages()
    return index


def unpack(data: bytes, kind: type[T]) -> T:
    """Decompress and parse an index or partial index as ``kind``. Raise one of ``UNDECODABLE`` if it is invalid."""
    return _parsed(_in_memory(_unpacked(data, len(data))), kind)


def _unpacked(source: Any, size_bytes: int) -> Iterator[bytes]:
    limit_bytes = min(MAX_INDEX_BYTES, max(_ALWAYS_UNPACKED_BYTES, _MAX_RATIO * size_bytes))
    try:
        # Decompress incrementally: a frame may claim any size, which would otherwise be allocated at once.
        reader = zstandard.ZstdDecompressor().stream_reader(source)
        while piece := reader.read(_PIECE_BYTES):
            if reader.tell() > limit_bytes:
                raise ValueError(f"unpacked it has more than {limit_bytes:,} bytes")
            yield piece
    except zstandard.ZstdError as error:
        raise ValueError(str(error)) from None


def _in_memory(pieces: Iterable[bytes]) -> memoryview:
    joined = bytearray()
    for piece in pieces:
        joined += piece
    return memoryview(joined)


def _parsed(plain: memoryview, kind: type[T]) -> T:
    if (version := decode_msgpack(plain, type=_Version).format) not in (FORMAT, WITH_QUERY):
        raise ValueError(
            f"its format is {version}, and this version of DistroML reads {WITH_QUERY}; upgrade it"
        )
    parsed = decode_msgpack(plain, type=kind)
    paging.release_pages(plain)
    return parsed


def to_columns(rows: NDArray[np.void]) -> list[bytes]:
    return [rows[name].tobytes() for name in rows.dtype.names or ()]


def from_columns(
    columns: Sequence[bytes | memoryview], row: np.dtype[np.void], join: _Join = _in_memory
) -> NDArray[np.void]:
    names = row.names or ()
    values = [np.frombuffer(data, row[name]) for name, data in zip(names, columns, strict=True)]
    if len({len(column) for column in values}) > 1:
        raise ValueError("its columns are not of one length")

    def blocks() -> Iterator[bytes]:
        for parts in zip(*map(paging.blocks, values), strict=True):
            rows = np.empty(len(parts[0]), row)
            for name, part in zip(names, parts, strict=True):
                rows[name] = part
            yield rows.tobytes()

    return np.frombuffer(join(blocks()), row)


def check_tables(
    names: list[str], files: NDArray[np.void], chunks: NDArray[np.void], notes: list[dict[str, Any]]
) -> None:
    """Raise ``ValueError`` unless the tables are consistent and refer only to bytes within the dataset's files."""
    _check_plain(notes)
    for name in names:
        if problem := name_problem(name):
            raise ValueError(f"the name {name[:200]!r} {problem}")
    if len(files) != len(names) or any(
        previous >= current for previous, current in pairwise(names)
    ):
        raise ValueError("its files are not those of its names, once each and in order")
    sizes = files["size_bytes"]
    if not _within(files["note"], 0, len(notes) - 1):
        raise ValueError("it refers to a note that it does not have")
    if not _in_file(files["shared_offset"], files["shared_length"], sizes):
        raise ValueError("what chunks share lies outside of their file")
    last_file, sums = 0, np.zeros(2)
    for block in paging.blocks(chunks):
        if not _within(block["file"], 0, len(files) - 1):
            raise ValueError("it refers to a file that it does not have")
        if (np.diff(block["file"], prepend=last_file) < 0).any():
            raise ValueError("its chunks are not in the order of their files")
        if not _in_file(block["offset"], block["length"], sizes[block["file"]]):
            raise ValueError("a chunk lies outside of its file")
        if (block["rows"] < 1).any():
            raise ValueError("a chunk has no samples")
        last_file = block["file"][-1]
        sums += [block[name].sum(dtype=np.float64) for name in ("rows", "length")]
    if sums.max() > _MAX_SUM:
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


def _plain(index: Index, summary: Summary) -> Iterator[bytes]:
    """Serialize an index incrementally, producing exactly the MessagePack that msgspec writes for ``_Packed``."""
    encoded = partial(msgspec.msgpack.encode, order="deterministic")
    yield bytes([_FIXMAP | len(_Packed.__struct_fields__)])
    format = WITH_QUERY if "query" in summary.settings else FORMAT
    yield from map(encoded, ("format", format, "summary", summary, "names"))
    yield _array_head(len(index.names))
    for first in range(0, len(index.names), _NAMES_AT_ONCE):
        batch = index.names[first : first + _NAMES_AT_ONCE]
        yield encoded(batch)[len(_array_head(len(batch))) :]
    yield from map(encoded, ("notes", index.notes))
    for key, table in (("files", index.files), ("chunks", index.chunks)):
        names = table.dtype.names or ()
        yield encoded(key) + _array_head(len(names))
        for name in names:
            size_bytes = table[name].nbytes
            marker, width = next(entry for entry in _BINS if size_bytes < 256 ** entry[1])
            yield bytes([marker]) + size_bytes.to_bytes(width, "big")
            yield from (block.copy().tobytes() for block in paging.blocks(table[name]))


def _array_head(count: int) -> bytes:
    """Return the MessagePack header of an array with ``count`` items."""
    return msgspec.msgpack.encode([None] * count)[: -count or None]
