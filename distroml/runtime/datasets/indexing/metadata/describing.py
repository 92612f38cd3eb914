"""Joins metadata rows to the image or audio files that they name, as in Hugging Face's folder datasets."""

from __future__ import annotations

import io
import posixpath
import re
import unicodedata
from array import array
from collections.abc import Iterable, Sequence
from functools import cached_property
from typing import Any, Final, NamedTuple

import numpy as np
from msgspec.structs import replace

from distroml.common.text.quantities import counted, first_of
from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import folders, metadata
from distroml.runtime.datasets.formats.detection import FILE_NAME
from distroml.runtime.datasets.formats.folders import LABEL, Folder
from distroml.runtime.datasets.formats.interface import Format, Sample, Scanned, Selection
from distroml.runtime.datasets.formats.metadata import Metadata
from distroml.runtime.datasets.formats.tally import Broken
from distroml.runtime.datasets.index import MAX_WARNINGS, Field
from distroml.runtime.datasets.indexing.metadata import metadata_files
from distroml.runtime.datasets.indexing.metadata.metadata_files import Table
from distroml.runtime.datasets.schema.fields import index_warnings
from distroml.runtime.datasets.stores.interface import DataStore, Listed

_MOST_NAMED: Final = 3
_MOST_COLUMNS: Final = 8
_ELSEWHERE: Final = re.compile(r"/|[A-Za-z]:/|\w+://|\.\./")


class MetadataJoin(NamedTuple):
    """The result of joining metadata tables to a folder's files."""

    selection: Selection | None = None
    """The selected files, or None if there is no metadata and the format selects the files."""
    metadata: Metadata | None = None
    told_of: Sequence[str] = ()
    """The files that are not samples and are already covered by ``warnings``."""
    warnings: Sequence[str] = ()


def join_metadata(
    store: DataStore,
    format: Format,
    names: Sequence[str],
    listed: Sequence[Listed],
    parsing: Parsing,
) -> MetadataJoin:
    """Read a folder's metadata tables, and select the files in ``names`` that their rows refer to.

    Raises:
        InvalidDataset: the metadata is unreadable or does not match the files.
    """
    if not isinstance(format, Folder):
        return MetadataJoin()
    classes, level, loose = folders.classes_in(names, parsing)  # refuses mixed splits first
    candidates = metadata_files.beside(names, listed, parsing)
    files = [file for file in candidates if metadata_files.may_name_files(store, file, parsing)]
    metadata_files.check_options(files, format.name, parsing)
    tables = [Table(store, file, parsing, _own_fields(format)) for file in files]
    tables = [
        table for table in tables if table.scanned.cuts and _key_in(table.scanned.fields, format)
    ]
    reported = [file.name for file in candidates]
    warnings = []
    if unread := sorted(set(reported) - {table.name for table in tables}):
        warnings.append(
            f"Not read as metadata, for want of rows with a {FILE_NAME}: {first_of(unread, _MOST_NAMED)}."
        )
    if not tables:
        return MetadataJoin(told_of=reported, warnings=warnings)
    join = _Join(format, names, listed, parsing)
    rows = join.metadata(tables)
    if without := sorted(set(names).difference(rows.names)):
        join.warnings.append(
            f"Left out, since no row of metadata names them: {counted(len(without), 'file')} ({first_of(without, _MOST_NAMED)})."
        )
    if classes and (why := _why_no_classes(classes, loose, rows.fields)):
        join.warnings.append(
            f"Folders such as {classes[0]!r} are not taken for classes, since {why}."
        )
        classes = []
    settings = folders.with_metadata(classes, level if classes else 0) | format.settings_of(parsing)
    selection = Selection(rows.names, settings)
    return MetadataJoin(selection, rows, [*reported, *without], [*join.warnings, *warnings])


def _own_fields(format: Folder) -> set[str]:
    return {field.name for field in format.fields_of({})}


def _key_in(fields: Iterable[Field], format: Folder) -> str:
    """Return the name of the column that holds file names, or an empty string if there is none."""
    names = [
        field.name
        for field in fields
        if field.name == FILE_NAME or field.name.endswith(f"_{FILE_NAME}")
    ]
    usual = [name for name in (FILE_NAME, f"{format.field}_{FILE_NAME}") if name in names]
    return next(iter(usual or names), "")


def _why_no_classes(classes: list[str], loose: str, fields: Iterable[Field]) -> str:
    if any(field.name == LABEL for field in fields):
        return f"the metadata have a column {LABEL!r}"
    if loose:
        return f"{loose} is in none of them"
    return "there is only one" if len(classes) == 1 else ""


class _Join:
    def __init__(
        self, format: Folder, names: Sequence[str], listed: Sequence[Listed], parsing: Parsing
    ) -> None:
        self._format, self._names, self._parsing = format, names, parsing
        self._numbers = dict.fromkeys((file.name for file in listed), -1)
        """The position of each listed file in ``names``, or -1 if it was not selected."""
        self._numbers.update((name, number) for number, name in enumerate(names))
        self._rows, self._ends, self._owners = bytearray(), array("q", [0]), array("q")
        self._broken = Scanned()
        self.warnings: list[str] = []

    def metadata(self, tables: Sequence[Table]) -> Metadata:
        fields, settings = metadata_files.settled(tables)
        key = _key_in(fields, self._format)
        columns = [field.name for field in fields if field.name != key]
        for table in tables:
            self._broken.skipped += table.scanned.skipped
            self._broken.findings += table.scanned.findings
            self._add(table, table.rows(fields, settings), key, columns)
        sources = first_of([table.name for table in tables], _MOST_NAMED)
        if not self._owners:
            why = "".join(
                f" (row {finding.line}: {finding.reason})" for finding in self._broken.findings[:1]
            )
            raise InvalidDataset(
                f"No row of {sources} names one of the files, such as {self._names[0]!r}{why}. Correct {key}, or leave "
                "the metadata out with --exclude."
            )
        self.warnings.append(
            f"Read as metadata: {sources}, with the fields {first_of(columns, _MOST_COLUMNS) or 'none'}. For the files "
            f"alone, give --exclude {posixpath.basename(tables[0].name)}."
        )
        self.warnings += [text for table in tables for text in table.scanned.warnings][
            :MAX_WARNINGS
        ]
        return self._in_order(
            tables, self._renamed([field for field in fields if field.name != key])
        )

    def _add(self, table: Table, rows: Iterable[Sample], key: str, columns: list[str]) -> None:
        folder = posixpath.dirname(table.name)
        for number, row in enumerate(rows, 1):
            try:
                if (owner := self._owner_of(row.get(key), folder, key)) < 0:
                    continue
                self._rows += _packed([row.get(column) for column in columns])
            except Broken as error:
                self._broken.leave_out(table.name, number, str(error), self._parsing, "row")
                continue
            self._ends.append(len(self._rows))
            self._owners.append(owner)
            if len(self._rows) > metadata_files.MAX_BYTES:
                raise metadata_files.too_large(table.name)

    def _owner_of(self, value: Any, folder: str, key: str) -> int:
        if isinstance(value, str | None) and not value:
            raise Broken(f"it has no {key}")
        if not isinstance(value, str):
            raise Broken(f"its {key} is {value!r:.60}, and not the path of a file")
        if (number := self._numbers.get(f"{folder}/{value}" if folder else value)) is not None:
            return number
        path = posixpath.normpath(posixpath.join(folder, value.strip().replace("\\", "/")))
        if (number := self._numbers.get(path, self._composed.get(_composed(path)))) is not None:
            return number
        like = self._by_stem.get(_stem(path))
        why = "lies outside of the dataset" if _ELSEWHERE.match(path) else "is not there"
        perhaps = (
            f"; perhaps {posixpath.relpath(f'/{like}', f'/{folder}')!r} was meant" if like else ""
        )
        raise Broken(
            f"its file {value[:200]!r} {why} (paths begin at the folder of the metadata{perhaps})"
        )

    @cached_property
    def _composed(self) -> dict[str, int]:
        """The positions of non-ASCII files by NFC-normalized name, since macOS stores names decomposed."""
        return {_composed(name): at for name, at in self._numbers.items() if not name.isascii()}

    @cached_property
    def _by_stem(self) -> dict[str, str]:
        return {_stem(name): name for name in self._names}

    def _renamed(self, fields: list[Field]) -> tuple[Field, ...]:
        names = metadata_files.field_names(
            {field.name for field in fields}, _own_fields(self._format)
        )
        for place, field in enumerate(fields):
            if (name := names[field.name]) != field.name:
                fields[place] = replace(field, name=name)
                self.warnings.append(
                    f"The column {field.name!r} is the field {name!r}, since samples have one of that name."
                )
        if others := [
            field.name
            for field in fields
            if field.name.endswith((f"_{FILE_NAME}", f"{FILE_NAME}s"))
        ]:
            self.warnings.append(
                f"A sample has one file. Those in {first_of(others, _MOST_NAMED)} are not read, and it has their paths."
            )
        self.warnings += index_warnings(fields)
        return tuple(fields)

    def _in_order(self, tables: Sequence[Table], fields: tuple[Field, ...]) -> Metadata:
        owners, ends = np.asarray(self._owners), self._ends
        order, rows = np.argsort(owners, kind="stable"), io.BytesIO()
        rows.writelines(self._rows[ends[row] : ends[row + 1]] for row in order)
        numbers, counts = np.unique(owners, return_counts=True)
        if len(several := numbers[counts > 1]):
            self.warnings.append(
                f"Several rows name the same file, which is a sample for each: {counted(len(several), 'file')}, first "
                f"{self._names[several[0]]}."
            )
        return Metadata(
            sources=tuple(table.span for table in tables),
            fields=fields,
            names=[self._names[number] for number in numbers],
            counts=counts.astype("<i8").tobytes(),
            rows=rows.getvalue(),
            borders=metadata.packed_borders(np.diff(ends)[order]),
            skipped=self._broken.skipped,
            findings=tuple(self._broken.findings),
        )


def _packed(values: list[Any]) -> bytes:
    try:
        return metadata.packed_row(values)
    except (OverflowError, ValueError, TypeError, RecursionError) as error:
        raise Broken(f"it has a value that cannot be kept ({error})") from None


def _composed(name: str) -> str:
    return unicodedata.normalize("NFC", name)


def _stem(name: str) -> str:
    return posixpath.splitext(posixpath.basename(name))[0].lower()
