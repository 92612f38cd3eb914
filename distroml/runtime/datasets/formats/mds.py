"""MosaicML's MDS format. A shard holds a sample count, sample offsets, a JSON schema, and the samples."""

from __future__ import annotations

import posixpath
import struct
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from itertools import pairwise
from typing import Any, BinaryIO

import numpy as np
from msgspec import Struct

from distroml.common.decoders import decode_json
from distroml.errors import UNDECODABLE, InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats.choosing import same_fields, side_file, without
from distroml.runtime.datasets.formats.interface import (
    Chunk,
    Format,
    Rows,
    Sample,
    Scanned,
    Selection,
)
from distroml.runtime.datasets.formats.mds_values import codec_of
from distroml.runtime.datasets.formats.members import UNDECODABLE_VALUE
from distroml.runtime.datasets.formats.splits import refuse_mixed_splits
from distroml.runtime.datasets.formats.tally import (
    Broken,
    Tally,
    read_exactly,
    scan_with,
    without_left_out,
)
from distroml.runtime.datasets.index import Field
from distroml.runtime.datasets.schema.fields import SeenFields

INDEX = "index.json"
_UNREAD_COMPRESSIONS = (".mds.br", ".mds.snappy")
_REMEMBERED_LAYOUTS = 16


class _Stored(Struct, frozen=True):
    basename: str


class _Shard(Struct, frozen=True):
    format: str
    raw_data: _Stored
    zip_data: _Stored | None = None


class _Listing(Struct, frozen=True):
    shards: list[_Shard]


class _Columns(Struct, frozen=True):
    column_names: list[str]
    column_encodings: list[str]
    column_sizes: list[int | None]


class Mds:
    name = "mds"
    options: tuple[str, ...] = ()

    def select(
        self, names: Sequence[str], read: Callable[[str], bytes], parsing: Parsing
    ) -> Selection:
        shards = without(names, INDEX)
        has_index = len(shards) < len(names)
        chosen = _listed(names, read, parsing) if has_index else _without_duplicates(shards)
        for name in chosen:
            if name.endswith(_UNREAD_COMPRESSIONS):
                raise InvalidDataset(
                    f"The shard {name!r} is compressed with Brotli or Snappy, which is not read. Write the dataset "
                    "with compression='zstd', or without."
                )
        refuse_mixed_splits(chosen, parsing)
        return Selection(chosen)

    def scan(
        self, name: str, stream: BinaryIO, parsing: Parsing, settings: dict[str, Any]
    ) -> Scanned:
        return scan_with(partial(_walk, stream), name, stream, parsing)

    def settle(
        self, settings: dict[str, Any], fields: dict[tuple[Field, ...], str]
    ) -> tuple[tuple[Field, ...], dict[str, Any]]:
        return same_fields(fields), settings

    def decode(self, chunk: Chunk) -> Rows:
        return without_left_out(_Samples(chunk), chunk)


def _listed(names: Sequence[str], read: Callable[[str], bytes], parsing: Parsing) -> list[str]:
    """Return the shards listed in ``index.json`` files. Unlisted shards remain from earlier or unfinished writes."""
    present = set(names)
    indexes = [name for name in names if posixpath.basename(name) == INDEX]
    chosen: set[str] = set()
    for index in [INDEX] if INDEX in present else indexes:
        for shard in side_file(read, index, _Listing).shards:
            if shard.format != "mds":
                raise InvalidDataset(
                    f"{index!r} lists shards of the format {shard.format!r}. Register them with --format jsonl or csv."
                )
            copies = [
                posixpath.normpath(posixpath.join(posixpath.dirname(index), file.basename))
                for file in (shard.raw_data, shard.zip_data)
                if file
            ]
            available = [name for name in copies if name in present]
            if not (available or parsing.include or parsing.exclude):
                raise InvalidDataset(
                    f"{index!r} lists the shard {copies[-1]!r}, which is not there. Copy it there, or leave it out: "
                    f"--exclude '{copies[-1]}'."
                )
            chosen.update(available[:1])
    return sorted(chosen)


def _without_duplicates(names: list[str]) -> list[str]:
    """Drop compressed shards that have an uncompressed copy, which MosaicML's reader leaves beside them."""
    present = set(names)
    return [name for name in names if posixpath.splitext(name)[0] not in present]


class _Layout:
    """The decoder for a shard's samples, each stored as the sizes of its variable-length columns and then the values."""

    def __init__(self, described: bytes, wanted: frozenset[str] | None) -> None:
        try:
            schema = decode_json(described, type=_Columns)
            columns = list(
                zip(schema.column_names, schema.column_encodings, schema.column_sizes, strict=True)
            )
        except UNDECODABLE:
            raise Broken("it is no shard of MDS") from None
        codecs = [
            (name, codec_of(encoding if wanted is None or name in wanted else "bytes"), size)
            for name, encoding, size in columns
        ]
        self.fields = tuple(Field(name, codec.type) for name, codec, _ in codecs)
        self.decoders = [(name, codec.decode, size) for name, codec, size in codecs]
        self.checks = [(name, codec.check or codec.decode, size) for name, codec, size in codecs]
        self._sizes = struct.Struct(f"<{sum(not size for _, _, size in columns)}I")

    def read(
        self, data: bytes, at: int, columns: list[tuple[str, Callable[[bytes], Any], int | None]]
    ) -> tuple[Sample, int]:
        """Decode the sample at offset ``at``, and return it with its end offset."""
        sizes = iter(self._sizes.unpack_from(data, at))
        at += self._sizes.size
        sample = {}
        for name, decode, size in columns:
            end = at + (size or next(sizes))
            sample[name] = decode(data[at:end])
            at = end
        return sample, at


_layout_of = lru_cache(_REMEMBERED_LAYOUTS)(_Layout)


class _Samples:
    def __init__(self, chunk: Chunk) -> None:
        head = chunk.shared
        count = int.from_bytes(head[:4], "little")
        offsets = np.frombuffer(head, "<u4", count + 1, 4)
        self._layout = _layout_of(head[4 * (count + 2) : int(offsets[0])], chunk.wanted)
        last = np.searchsorted(offsets, chunk.offset + len(chunk.data), "right")
        self._starts = (offsets[chunk.detail : last] - chunk.offset).tolist()
        self._data = chunk.keeper.kept(chunk.data)
        self.size_bytes = len(chunk.data) + 40 * len(self._starts)

    def __getitem__(self, row: int, /) -> Sample:
        data = self._data[self._starts[row] : self._starts[row + 1]]
        return self._layout.read(data, 0, self._layout.decoders)[0]


def _walk(stream: BinaryIO, tally: Tally, size_bytes: int) -> None:
    offsets, layout = _head(stream, tally, size_bytes)
    first, seen = 0, SeenFields()
    watched = [field for field in layout.fields if field.type in seen.TYPES]
    while first < len(offsets) - 1:
        start = int(offsets[first])
        last = min(int(np.searchsorted(offsets, start + tally.chunk_bytes)), len(offsets) - 1)
        bounds = (offsets[first : last + 1] - start).tolist()
        data = read_exactly(stream, start, bounds[-1])
        for begin, end in pairwise(bounds):
            try:
                sample, reached = layout.read(data, begin, layout.checks)
                if reached != end:
                    raise Broken("its values do not add up to its size")
            except (*UNDECODABLE_VALUE, struct.error) as error:
                tally.reject(error)
            else:
                tally.keep([end - begin])
                for field in watched:
                    seen.see(field.name, field.type, sample[field.name])
        tally.cut(start, data)
        first = last
    tally.found.fields = tuple(seen.field(field.name, field.type) for field in layout.fields)


def _head(stream: BinaryIO, tally: Tally, size_bytes: int) -> tuple[Any, _Layout]:
    head = read_exactly(stream, 0, 4)
    count = int.from_bytes(head, "little")
    if 4 * (count + 2) > size_bytes:
        raise Broken("it is no shard of MDS, or is cut off")
    head += read_exactly(stream, 4, 4 * (count + 1))
    offsets = np.frombuffer(head, "<u4", offset=4).astype(np.int64)
    if offsets[0] <= len(head) or (np.diff(offsets) < 0).any():
        raise Broken("it is no shard of MDS")
    if offsets[-1] > size_bytes:
        raise Broken("it is cut off")
    schema_json = read_exactly(stream, len(head), int(offsets[0]) - len(head))
    tally.share(0, head + schema_json)
    return offsets, _layout_of(schema_json, tally.wanted)


FORMAT: Format = Mds()
