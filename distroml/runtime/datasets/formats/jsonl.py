"""The JSON Lines format, with one object per line. A single JSON document of many samples is read as one chunk."""

from __future__ import annotations

import codecs
import json
import os
import re
from collections.abc import Iterable, Sequence
from typing import Any, BinaryIO, Final

import msgspec

from distroml.common.decoders import JsonDecoder, decode_json
from distroml.errors import UNDECODABLE, InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import encodings, json_documents
from distroml.runtime.datasets.formats.interface import (
    BrokenFile,
    Chunk,
    Cut,
    Rows,
    Sample,
    Scanned,
)
from distroml.runtime.datasets.formats.lines import (
    BLANK,
    Cutter,
    LineFormat,
    Records,
    longest,
    scan_text,
    split,
)
from distroml.runtime.datasets.index import Field, hash_of
from distroml.runtime.datasets.queries.query import Query, query_in, query_of
from distroml.runtime.datasets.schema.fields import field_of, type_of
from distroml.runtime.datasets.schema.value_types import NULL, Seen, ValueType, joined

MAX_FIELDS = 1000
"""The maximum number of fields listed in the schema. Samples keep all their fields regardless."""
MAX_DOCUMENT_BYTES = 2**30

_TYPES: Final = {
    str: "string",
    int: "int64",
    float: "float64",
    bool: "bool",
    list: "list",
    dict: "object",
    type(None): "null",
}
_ARRAY: Final = ("records", "")
"""The orientation and key of a document that is a plain array of samples."""
_MAX_SHAPES: Final = 4096
_NAMED_AS_LINES: Final = re.compile(r"\.(?:jsonl|ndjson|ldjson)[^/]*$", re.IGNORECASE)
_fast: Final = JsonDecoder().decode


def _lenient(data: bytes) -> Any:
    """Parse JSON with the standard library, which also accepts NaN, Infinity and lone surrogates."""
    return json.loads(data.strip(BLANK).decode())


def parsed(data: bytes) -> Any:
    """Parse a JSON value, falling back to the lenient parser. Raise one of ``UNDECODABLE`` on failure."""
    try:
        return _fast(data)
    except UNDECODABLE:
        return _lenient(data)


class _Objects(Records):
    def __getitem__(self, row: int, /) -> Sample:
        line = self.data[self.borders[row] : self.borders[row + 1]]
        try:
            sample: Sample = _fast(line)
        except UNDECODABLE:
            sample = _lenient(line)
        return sample


class _Schema:
    """Infers the fields of JSON objects, in order of first appearance, each with a type that fits all its values."""

    def __init__(self, query: Query | None = None) -> None:
        self._types: dict[str, str] = {}
        self._shapes: set[tuple[Any, ...]] = set()
        self._seen = Seen(is_thorough=bool(query and any("." in name for name in query.names)))
        self._details: dict[str, ValueType] = {}

    def see(self, sample: Sample) -> None:
        self._seen.see(sample)
        shape = (*sample, *map(type, sample.values()))
        if shape not in self._shapes:
            if len(self._shapes) < _MAX_SHAPES:
                self._shapes.add(shape)
            self.add(
                Field(name.encode(errors="replace").decode(), _TYPES[type(value)])
                for name, value in sample.items()
            )

    def add(self, fields: Iterable[Field]) -> None:
        for field in fields:
            if field.name in self._types or len(self._types) < MAX_FIELDS:
                self._types[field.name] = _either(self._types.get(field.name, "null"), field.type)
                known = self._details.get(field.name, NULL)
                self._details[field.name] = joined(known, type_of(field))

    def fields(self) -> tuple[Field, ...]:
        details = self._details | dict(self._seen.value_type().parts)
        return tuple(field_of(name, details[name], text=type) for name, type in self._types.items())


def _either(first: str, second: str) -> str:
    types = {first, second} - {"null"}
    if len(types) < 2:
        return types.pop() if types else "null"
    return "float64" if types == {"int64", "float64"} else "mixed"


class JsonLines(LineFormat):
    name = "jsonl"
    options = ("encoding", "orient", "records_key")

    def scan(
        self, name: str, stream: BinaryIO, parsing: Parsing, settings: dict[str, Any]
    ) -> Scanned:
        return scan_text(name, stream, parsing, _scan)

    def settle(
        self, settings: dict[str, Any], fields: dict[tuple[Field, ...], str]
    ) -> tuple[tuple[Field, ...], dict[str, Any]]:
        schema, query = _Schema(), query_in(settings)
        is_whole = not (query and query.columns)  # files may share only unselected columns
        for file_fields, file in fields.items():
            known = {field.name for field in schema.fields() if is_whole}
            if known and file_fields and known.isdisjoint(field.name for field in file_fields):
                first = next(name for some, name in fields.items() if some)
                raise InvalidDataset(
                    f"{file} has no field in common with {first}: it has {_listed(file_fields)}, and not "
                    f"{_listed(schema.fields())}. Leave one of them out with --exclude."
                )
            schema.add(file_fields)
        return schema.fields(), settings

    def decode(self, chunk: Chunk) -> Rows:
        if not chunk.note.get("array"):
            return _Objects(chunk)
        data = encodings.as_utf8(chunk.data, chunk.note.get("encoding", encodings.UTF8))
        items = _items(data, *chunk.note.get("layout", _ARRAY))
        return _Objects(chunk, [item for item in items if item.startswith(b"{")])


def _listed(fields: Sequence[Field]) -> str:
    return ", ".join(repr(field.name[:40]) for field in fields[:5]) + ", ..." * (len(fields) > 5)


def _scan(cutter: Cutter) -> Scanned:
    orient, key = cutter.parsing.orient, cutter.parsing.records_key or ""
    if orient == "lines":
        if key:
            raise InvalidDataset(
                "--records-key has no effect with --orient lines. Leave one of them out.",
                field="parsing.records_key",
            )
        return _scan_lines(cutter)
    # Read a fixed-size head, because a single-line document may exceed the line length limit.
    top = [stripped for line in split(cutter.head()) if (stripped := line.strip(BLANK))][:2]
    if orient or key or _is_array(top):
        return _scan_document(cutter, orient or "records", key)
    if _is_indented(top):
        return _scan_object(
            cutter,
            BrokenFile(
                cutter.name,
                "it is JSON that is spread over several lines, and not an object on each line; `jq -c .` writes it so, "
                "and --records-key or --orient reads samples that are within it",
            ),
        )
    if len(top) == 1 and top[0].startswith(b"{"):
        try:
            cutter.window()
        except BrokenFile as too_long:
            return _scan_object(cutter, too_long)
    scanned = _scan_lines(cutter)
    if len(top) == 1 and not scanned.skipped and sum(cut.rows for cut in scanned.cuts) == 1:
        return _scan_object(cutter, scanned)
    return scanned


def _scan_object(cutter: Cutter, as_lines: Scanned | BrokenFile) -> Scanned:
    """Scan a file that is one JSON object as a pandas table, if it clearly is one.

    Otherwise return or raise ``as_lines``, the outcome of reading the file as JSON Lines.
    """
    try:
        document = parsed(cutter.as_utf8(_whole(cutter)).removeprefix(codecs.BOM_UTF8))
    except (BrokenFile, *UNDECODABLE):
        document = {}
    orient = json_documents.orient_of(document)
    if orient and not _NAMED_AS_LINES.search(cutter.name):
        del document
        scanned = _scan_document(cutter, orient, "")
        scanned.warnings.append(
            f"{cutter.name} is read as a table of pandas' orientation {orient!r}, without the numbers of its rows. If it "
            "is something else, give --orient; with --orient lines it is one sample."
        )
        return scanned
    if isinstance(as_lines, BrokenFile):
        raise as_lines
    if advice := json_documents.advice_on(document):
        as_lines.warnings.append(f"{cutter.name} is one sample. If it holds many, give {advice}.")
    return as_lines


def _scan_lines(cutter: Cutter) -> Scanned:
    schema = _Schema(query_of(cutter.parsing))
    while lines := cutter.window():
        sizes = []
        for place, line in enumerate(lines):
            try:
                sample = parsed(line)
            except UNDECODABLE as error:
                if line.strip(BLANK):
                    cutter.leave_out(place, cutter.why_no_text(line) or _why_no_json(error, line))
                continue
            if type(sample) is dict:
                schema.see(sample)
                sizes.append(len(line))
            else:
                cutter.leave_out(place, _why_no_sample(sample))
        cutter.cut(len(lines), sizes)
    scanned = cutter.scanned()
    scanned.fields = schema.fields()
    return scanned


def _is_array(top: list[bytes]) -> bool:
    """Return whether a file's first lines start one JSON array, as opposed to JSON Lines with an array first."""
    if not top or not top[0].startswith(b"["):
        return False
    return top[0][1:].lstrip()[:1] in (b"", b"{", b"]") and (len(top) == 1 or top[0][-1:] != b"]")


def _is_indented(top: list[bytes]) -> bool:
    """Return whether a file's first lines start a JSON object that spans several lines."""
    if len(top) < 2 or not top[0].startswith(b"{"):
        return False
    return (
        top[1].startswith(b'"')
        if top[0].endswith((b"{", b","))
        else top[0].endswith(b"[") and top[1].endswith((b"{", b","))
    )


def _why_no_json(error: Exception, line: bytes) -> str:
    if not isinstance(error, json.JSONDecodeError):
        return "it is nested too deeply, or has a number of thousands of digits"
    reason = f"it is not JSON ({error.msg.removesuffix(' at')} at column {error.colno})"
    if line.lstrip()[:1] not in b"{[":
        return f"{reason}; if the file is CSV or plain text, say so with --format"
    return reason


def _why_no_sample(value: Any) -> str:
    reason = f'it is a JSON value of the type {_TYPES[type(value)]}, and a sample is an object such as {{"text": ...}}'
    return reason + " (for a file that is one array of rows, give --orient values)" * (
        type(value) is list
    )


def _whole(cutter: Cutter) -> bytes:
    if (size_bytes := cutter.stream.seek(0, os.SEEK_END)) > MAX_DOCUMENT_BYTES:
        raise BrokenFile(
            cutter.name,
            f"it is one JSON document of more than {MAX_DOCUMENT_BYTES:,} bytes; `jq -c '.[]'` makes JSON Lines of an array",
        )
    cutter.rewind()
    return cutter.stream.read(size_bytes)


def _scan_document(cutter: Cutter, orient: str, key: str) -> Scanned:
    name, stored = cutter.name, _whole(cutter)
    try:
        items = _items(cutter.as_utf8(stored), orient, key)
    except UNDECODABLE as error:
        raise BrokenFile(name, f"it cannot be read as one JSON document ({error})") from None
    scanned, schema, sizes = cutter.scanned(), _Schema(query_of(cutter.parsing)), []
    for number, item in enumerate(items, 1):
        sample = parsed(item)
        if type(sample) is dict:
            schema.see(sample)
            sizes.append(len(item))
        else:
            scanned.leave_out(name, number, _why_no_sample(sample), cutter.parsing, "element")
    if sizes:
        scanned.cuts = [Cut(0, len(stored), len(sizes), hash_of(stored), 1)]
        scanned.longest = longest([], sizes, 0)
    scanned.note["array"], scanned.fields = True, schema.fields()
    if (orient, key) != _ARRAY:
        scanned.note["layout"] = [orient, key]
    return scanned


def _items(data: bytes, orient: str, key: str) -> list[bytes]:
    """Split a JSON document into its samples, each serialized as JSON."""
    data = data.removeprefix(codecs.BOM_UTF8)
    try:
        if (orient, key) == _ARRAY and encodings.is_utf8(data):
            return [bytes(item) for item in decode_json(data, type=list[msgspec.Raw])]
    except UNDECODABLE:
        pass  # the lenient parser accepts more, and reports the line of an error
    return [
        json.dumps(sample).encode()
        for sample in json_documents.samples_in(_lenient(data), orient, key)
    ]


FORMAT: Final = JsonLines()
