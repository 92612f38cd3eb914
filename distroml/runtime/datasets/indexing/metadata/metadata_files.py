"""Which files are the metadata of a folder of images or audio, and their rows, as the formats of tables read them."""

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
"""Of the metadata of a dataset, as files and as rows. Each reader has the rows in memory."""


def beside(names: Sequence[str], listed: Sequence[Listed], parsing: Parsing) -> list[Listed]:
    """Those in the folders of these files, and above them. An ``include`` that picks the files need not pick them too."""
    above = {""}
    for folder in {name.rpartition("/")[0] for name in names}:
        while folder not in above:
            above.add(folder)
            folder = folder.rpartition("/")[0]
    found = [
        file
        for file in listed
        if "metadata." in file.name and detection.is_metadata(file.name) and file.size_bytes
        if posixpath.dirname(file.name) in above
    ]
    return choosing.matching(found, replace(parsing, include=()))


def may_name_files(store: DataStore, file: Listed, parsing: Parsing) -> bool:
    """A table of something else need not be readable."""
    return detection.may_name_files(read_range(store, file, 0, HEAD_BYTES), parsing.encoding)


def check_options(files: Sequence[Listed], format: str, parsing: Parsing) -> None:
    """Refuse an option for metadata that none of these files would read."""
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
    """One file of metadata, scanned.

    Args:
        own: the fields that samples have of their files.

    Raises:
        InvalidDataset: it cannot be read. That is so with ``on_error: skip`` too, since all its files would be lost.
    """

    def __init__(self, store: DataStore, file: Listed, parsing: Parsing, own: Set[str]) -> None:
        if file.size_bytes > MAX_BYTES:
            raise too_large(file.name)
        stored = read_range(store, file, 0, file.size_bytes)
        self.name, self.format = file.name, format_named(detection.by_name(file.name))
        self.span = Span(file.name, len(stored), 0, len(stored), hash_of(stored))
        given = {option: getattr(parsing, option) for option in metadata.OPTIONS}
        self._parsing = Parsing(on_error=parsing.on_error, **given)
        try:
            self._data = _unpacked(file.name, stored)
            if problem := detection.problem_of(self._data[:HEAD_BYTES], self.format.name):
                raise BrokenFile(file.name, problem)
            self.scanned = self._scan()
            columns = {one.name for one in self.scanned.fields}
            casts, names = parsing.casts or {}, field_names(columns, own)
            self._casts = {one: casts[name] for one, name in names.items() if name in casts}
            if self._casts and self.format.name == "csv":  # which is cast from its text
                self._parsing = replace(self._parsing, casts=self._casts)
                self.scanned = self._scan()
        except BrokenFile as error:
            raise InvalidDataset(
                f"{file.name}: {error.finding.reason}. Repair the file, or leave it out with --exclude."
            ) from None

    def _scan(self) -> Scanned:
        return self.format.scan(self.name, io.BytesIO(self._data), self._parsing, {})

    def rows(self, fields: tuple[Field, ...], settings: dict[str, object]) -> Iterator[Sample]:
        """``fields`` and ``settings`` are those of ``settled``. Values are as their casts take them, and not cast yet."""
        settings = settings | query.settings_of(self._parsing)
        fields = tuple(one for one in fields if self._casts.get(one.name, ANY) == ANY)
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
    """By column. One that is named like a field of the format gets another name."""
    names = {}
    for column in columns:
        name = column
        while name in own or (name != column and name in columns):
            name = f"metadata_{name}"
        names[column] = name
    return names


def settled(tables: Sequence[Table]) -> tuple[tuple[Field, ...], dict[str, object]]:
    """The fields that all have together, and the settings with which each is read."""
    first, folders = tables[0], dict[str, Table]()
    schemas: dict[tuple[Field, ...], str] = {}
    for one in tables:
        twin = folders.setdefault(posixpath.dirname(one.name), one)
        if twin is not one or one.format is not first.format:
            raise InvalidDataset(
                f"There are metadata in {(first if twin is one else twin).name} and in {one.name}. Keep one format, and one "
                "file in a folder, or leave one out with --exclude."
            )
        schemas.setdefault(one.scanned.fields, one.name)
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
