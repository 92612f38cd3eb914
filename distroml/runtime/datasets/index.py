"""The index of a dataset: its files, and the chunks that they are cut into. Pure.

A **chunk** is a run of whole samples of about a MiB: the unit of order, fetch, hash and cache. The index has a row for each
chunk and none for a sample, whose place in its chunk is found when that is read. It says nothing of where the files lie,
so the same files have the same digest, and the same order, on a disk and in a bucket.

Samples are numbered from 0 through the files in the order of their names. That number is a sample's **id**.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Final

import msgspec
import numpy as np
import zstandard
from blake3 import blake3
from msgspec import Struct
from numpy.typing import NDArray

from distroml.datasets import Extent
from distroml.errors import UNDECODABLE, InvalidDataset

FORMAT: Final = 1
HASH_BYTES: Final = 16
MAX_INDEX_BYTES = 2 * 1024**3
"""Limit on an index once it is unpacked."""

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


class Field(Struct, frozen=True, gc=False):
    """One field of the samples."""

    name: str
    type: str
    """For people, such as ``int64``, ``string``, ``image`` or ``uint16[2049]``."""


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
        return blake3(_plain(self)).hexdigest()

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


class _Packed(Struct, frozen=True, kw_only=True):
    format: int
    summary: Summary
    names: list[str]
    notes: list[dict[str, Any]]
    files: list[bytes]
    chunks: list[bytes]
    """Column by column, which packs far better than row by row."""


def encode(index: Index) -> bytes:
    return zstandard.compress(_plain(index))


def decode(data: bytes) -> Index:
    """The index in these bytes.

    Raises:
        InvalidDataset: they are none that this version reads.
    """
    try:
        plain = zstandard.decompress(data, MAX_INDEX_BYTES)
        packed = msgspec.msgpack.decode(plain, type=_Packed)
        files, chunks = _rows(packed.files, FILE_ROW), _rows(packed.chunks, CHUNK_ROW)
    except (*UNDECODABLE, zstandard.ZstdError) as error:
        raise InvalidDataset(f"This is not the index of a dataset: {error}.") from None
    return Index(packed.summary, packed.names, files, chunks, packed.notes)


def _plain(index: Index) -> bytes:
    packed = _Packed(
        format=FORMAT,
        summary=index.summary,
        names=index.names,
        notes=index.notes,
        files=[index.files[name].tobytes() for name in FILE_ROW.names or ()],
        chunks=[index.chunks[name].tobytes() for name in CHUNK_ROW.names or ()],
    )
    return msgspec.msgpack.encode(packed, order="deterministic")


def _rows(columns: list[bytes], row: np.dtype[np.void]) -> NDArray[np.void]:
    names = row.names or ()
    values = [np.frombuffer(one, row[name]) for name, one in zip(names, columns, strict=True)]
    rows = np.zeros(len(values[0]), row)
    for name, column in zip(names, values, strict=True):
        rows[name] = column
    return rows
