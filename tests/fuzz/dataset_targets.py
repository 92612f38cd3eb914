"""The index of a dataset, its parts, files of lines, and filters."""

from __future__ import annotations

import functools
import gzip
import io
import posixpath
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import numpy as np
import zstandard
from msgspec.structs import replace

from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets import index
from distroml.runtime.datasets.formats.interface import Chunk
from distroml.runtime.datasets.formats.known import format_named
from distroml.runtime.datasets.indexing.merging import merge
from distroml.runtime.datasets.indexing.parts import Part, decode_part, encode_part
from distroml.runtime.datasets.indexing.planning import Plan
from distroml.runtime.datasets.indexing.scanning import scan
from distroml.runtime.datasets.queries import filter_syntax, filters
from distroml.runtime.datasets.stores.interface import Listed, Range
from tests.fuzz.target import Target, caught

_FILES: Final = {
    "a.csv": b'Title\n\nid;text;price\n1;"a\nb";1.234,5\nbroken\n2;caf\xe9;7\n',
    "b/.../c.csv": gzip.compress("price,id,text\r\n0.5,3,c".encode("utf-16"), mtime=0),
}
_PARSING: Final = Parsing(on_error="skip", chunk_bytes=256)
_PLAN: Final = Plan(format="csv", files=[Listed(name, len(data)) for name, data in _FILES.items()])


class _Store:
    url = "memory"

    def read(self, name: str, offset: int, length: int) -> Range:
        return Range(_FILES[name][offset : offset + length], len(_FILES[name]))


@functools.cache
def _part() -> Part:
    return scan(_Store(), _PLAN, _PLAN.files, _PARSING)


def _assert_sound(found: index.Index) -> None:
    assert index.decode(index.encode(found)).digest == found.digest
    for span in map(found.span, range(len(found.chunks))):
        assert posixpath.normpath(f"/data/{span.file}") == f"/data/{span.file}"
        assert 0 <= span.offset <= span.offset + span.length <= span.file_bytes
    for sample in found.summary.longest:
        assert found.place_of(sample)[1] >= 0


def dataset_index(data: bytes) -> None:
    """No chunk is outside of its file, and no file outside of the dataset. Inputs are what the compression holds."""
    if found := caught(index.decode, zstandard.compress(data), InvalidDataset):
        _assert_sound(found)


def dataset_part(data: bytes) -> None:
    """A part is refused, or makes a sound index."""
    merged = caught(
        lambda one: merge(_PLAN, [decode_part(one)]), zstandard.compress(data), InvalidDataset
    )
    if merged:
        _assert_sound(merged)


def dataset_lines(data: bytes, parsing: Parsing = _PARSING) -> None:
    """Each sample that the scan of a file has counted can be read."""
    format = format_named("text" if parsing.sample_by else ("csv", "jsonl", "text")[len(data) % 3])
    try:
        scanned = format.scan("a", io.BytesIO(data), parsing, {})
        fields, settings = format.settle({}, {scanned.fields: "a"})
    except InvalidDataset:
        return
    for cut in scanned.cuts:
        stored = data[cut.offset : cut.offset + cut.length]
        assert index.hash_of(stored) == cut.hash
        rows = format.decode(
            Chunk(
                stored,
                "a",
                len(data),
                cut.offset,
                cut.rows,
                cut.detail,
                b"",
                scanned.note,
                settings,
            )
        )
        assert all(len(rows[row]) <= len(fields) for row in range(cut.rows))


def dataset_passages(data: bytes) -> None:
    """The same for paragraphs and documents."""
    dataset_lines(data, replace(_PARSING, sample_by="paragraph" if len(data) % 4 else "document"))


def _lines() -> Iterator[bytes]:
    objects = '{"a": [NaN], "b": "é"}\r\n\n' * 12
    for data in (
        _FILES["a.csv"] * 6,
        b'a\tb\n"c\t1\n',
        objects.encode("utf-16"),
        objects.encode(),
        b'[{"a": 1},\n2]',
    ):
        yield from (data + b"\n" * more for more in range(3))


_FILTERS: Final = (
    b"0 < n <= 1.5e3 and not (text = 'a\\n' OR n <> -1_000)",
    b"text not in ['a', \"b\"] and 'a' in tags and len(`meta`.lang) >= 2 and 1 in row",
    b"timestamp(day) < '2024-05-01T12:00+02:00' or day >= '2024-05-01' or meta.x is not null",
    b"label == 'cat' and score <= 0.1 and fine and fine != false",
)
_HINTS: Final[dict[str, filters.Hint]] = {"day": "time", "score": "float16", "label": {"cat": 0}}
_SAMPLE: Final = {
    "n": 1,
    "text": "é",
    "tags": ["a", None],
    "meta": {"lang": "en"},
    "row": np.arange(3),
    "day": "2024-05-01",
    "label": 0,
    "score": 0.5,
    "fine": True,
}


def dataset_filter(data: bytes) -> None:
    """A filter is refused, does not fit a sample, or says true, false or null of it."""
    if tree := caught(
        lambda data: filter_syntax.parse(data.decode(errors="replace")), data, InvalidDataset
    ):
        names = filter_syntax.names_in(tree)
        assert names
        for sample in (_SAMPLE, {}, *(dict.fromkeys(names, one) for one in _SAMPLE.values())):
            with suppress(filters.Mismatch):
                found = filters.condition(tree, _HINTS)(sample)
                assert found is None or type(found) is bool


TARGETS: Final = (
    Target("dataset_filter", dataset_filter, lambda: list(_FILTERS), 1),
    Target(
        "dataset_index",
        dataset_index,
        lambda: [zstandard.decompress(index.encode(merge(_PLAN, [_part()])))],
        1,
    ),
    Target("dataset_part", dataset_part, lambda: [zstandard.decompress(encode_part(_part()))], 1),
    Target("dataset_lines", dataset_lines, lambda: list(_lines()), 1),
    Target("dataset_passages", dataset_passages, lambda: list(_lines()), 1),
)
