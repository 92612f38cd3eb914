"""Finds and reads the metadata tables of an image or audio folder."""

from __future__ import annotations

import io
import posixpath
from collections.abc import Iterator, Sequence, Set

from msgspec.structs import replace

from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import compression, detection, metadata
from distroml.runtime.datasets.formats.interface import BrokenFile, Chunk, Sample, Scanned
from distroml.runtime.datasets.formats.known import format_named
from distroml.runtime.datasets.formats.lines import HEAD_BYTES
from distroml.runtime.datasets.formats.widening import widened
from distroml.runtime.datasets.index import Field, Span, hash_of
from distroml.runtime.datasets.indexing import choosing
from distroml.runtime.datasets.indexing.streams import read_range
from distroml.runtime.datasets.queries import query
from distroml.runtime.datasets.schema import labels
from distroml.runtime.datasets.schema.value_types import ANY
from distroml.runtime.datasets.stores.interface import DataStore, Listed

MAX_BYTES = 2**29
"""The size limit for metadata, per file and as packed rows, since every reader holds the rows in memory."""


def beside(names: Sequence[str], listed: Sequence[Listed], parsing: Parsing) -> list[Listed]:
    """Return the metadata tables in the folders of ``names`` and their parents. ``include`` does not apply."""
    above = {""}
    for folder in {name.rpartition("/")[0] for name in names}:
        while folder not in above:
            above.add(folder)
            folder = folder.rpartition("/")[0]
    candidates = [
        file
        for file in listed
        if "metadata." in file.name and detection.is_metadata(file.name) and file.size_bytes
        if posixpath.dirname(file.name) in above
    ]
    return choosing.matching(candidates, replace(parsing, include=()))


def may_name_files(store: DataStore, file: Listed, parsing: Parsing) -> bool:
    """Return whether a table may have a ``file_name`` column, without parsing it: unrelated tables may be invalid."""
    return detection.may_name_files(read_range(store, file, 0, HEAD_BYTES), parsing.encoding)


def check_options(files: Sequence[Listed], format: str, parsing: Parsing) -> None:
    """Raise ``InvalidDataset`` if a metadata option is set that applies to none of ``files``."""
    read = {
        option for file in files for option in format_named(detection.by_name(file.name)).options
    }
    for option in metadata.OPTIONS:
        if option not in read and getattr(parsing, option) is not None:
            raise InvalidDataset(
                f"The files are read as {format}, and that format has no --{option.replace('_', '-')} but for a "
                f"metadata.csv with the column {detection.FILE_NAME}. Leave it out, or give another --format.",
                field=f"parsing.{option}",
            )


def too_large(name: str) -> InvalidDataset:
    return InvalidDataset(
        f"With {name} the metadata have more than {MAX_BYTES:,} bytes, and each worker would hold them. Register the folders "
        "one by one, pack the samples as WebDataset or Parquet, or leave the metadata out with --exclude."
    )


class Table:
    """A metadata table that has been read and scanned.

    Args:
        own: the names of the fields that come from the image or audio file itself.

    Raises:
        InvalidDataset: the table is unreadable, even with ``on_error: skip``, since skipping it would drop all its
            files.
    """

    def __init__(self, store: DataStore, file: Listed, parsing: Parsing, own: Set[str]) -> None:
        if file.size_bytes > MAX_BYTES:
            raise too_large(file.name)
        stored = read_range(store, file, 0, file.size_bytes)
        self.name, self.format = file.name, format_named(detection.by_name(file.name))
        self.span = Span(file.name, len(stored), 0, len(stored), hash_of(stored))
        options = {option: getattr(parsing, option) for option in metadata.OPTIONS}
        self._parsing = Parsing(on_error=parsing.on_error, **options)
        try:
            self._data = _unpacked(file.name, stored)
            if problem := detection.problem_of(self._data[:HEAD_BYTES], self.format.name):
                raise BrokenFile(file.name, problem)
            self.scanned = self._scan()
            columns = {field.name for field in self.scanned.fields}
            casts, names = parsing.casts or {}, field_names(columns, own)
            self._casts = {column: casts[name] for column, name in names.items() if name in casts}
            if self._casts and self.format.name == "csv":  # CSV casts start from the raw text
                self._parsing = replace(self._parsing, casts=self._casts)
                self.scanned = self._scan()
        except BrokenFile as error:
            raise InvalidDataset(
                f"{file.name}: {error.finding.reason}. Repair the file, or leave it out with --exclude."
            ) from None

    def _scan(self) -> Scanned:
        return self.format.scan(self.name, io.BytesIO(self._data), self._parsing, {})

    def rows(self, fields: tuple[Field, ...], settings: dict[str, object]) -> Iterator[Sample]:
        """Yield the table's rows before casting, using the ``fields`` and ``settings`` returned by ``settled``."""
        settings = settings | query.settings_of(self._parsing)
        fields = tuple(field for field in fields if self._casts.get(field.name, ANY) == ANY)
        data, note, shared = self._data, self.scanned.note, self.scanned.shared
        footer = data[shared.offset : shared.offset + shared.length] if shared else b""
        for offset, length, count, _, detail in self.scanned.cuts:
            stored = data[offset : offset + length]
            chunk = Chunk(
                stored, self.name, len(data), offset, count, detail, footer, note, settings
            )
            rows = widened(self.format.decode(chunk), fields)
            yield from map(rows.__getitem__, range(count))


def field_names(columns: Set[str], own: Set[str]) -> dict[str, str]:
    """Map column names to field names, prefixing ``metadata_`` to those that collide with the fields in ``own``."""
    names = {}
    for column in columns:
        name = column
        while name in own or (name != column and name in columns):
            name = f"metadata_{name}"
        names[column] = name
    return names


def settled(tables: Sequence[Table]) -> tuple[tuple[Field, ...], dict[str, object]]:
    """Return the merged fields of all tables and the settings for decoding them."""
    first, folders = tables[0], dict[str, Table]()
    schemas: dict[tuple[Field, ...], str] = {}
    for table in tables:
        twin = folders.setdefault(posixpath.dirname(table.name), table)
        if twin is not table or table.format is not first.format:
            raise InvalidDataset(
                f"There are metadata in {(first if twin is table else twin).name} and in {table.name}. Keep one format, and one "
                "file in a folder, or leave one out with --exclude."
            )
        schemas.setdefault(table.scanned.fields, table.name)
    fields, settings = first.format.settle({}, schemas)
    return labels.of_files(fields, schemas), settings


def _unpacked(name: str, stored: bytes) -> bytes:
    if not (codec := compression.codec_of(stored[:HEAD_BYTES])):
        return stored
    plain = io.BytesIO()
    try:
        for piece in compression.unpacked(codec, io.BytesIO(stored).read):
            plain.write(piece)
            if plain.tell() > MAX_BYTES:
                raise too_large(name)
    except compression.Damaged as error:
        raise BrokenFile(name, str(error)) from None
    return plain.getvalue()
