"""Applies a dataset's column selection, casts and filter at registration, during file scans and the merge."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from typing import Any, BinaryIO, Final

import msgspec
import numpy as np
from numpy.typing import NDArray

from distroml.common.text.quantities import counted
from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import (
    encodings,
    lines,
    metadata,
    partitions,
    querying,
    tally,
)
from distroml.runtime.datasets.formats.interface import Chunk, Cut, Format, Rows, Scanned
from distroml.runtime.datasets.formats.querying import THINNED_ROW, Noted
from distroml.runtime.datasets.index import MAX_LONGEST, Field, Summary, hash_of
from distroml.runtime.datasets.queries import filters, paths
from distroml.runtime.datasets.queries.casts import Lossy
from distroml.runtime.datasets.queries.query import SETTING, Query, advice_on, as_struct, query_in
from distroml.runtime.datasets.schema import labels
from distroml.runtime.datasets.schema.value_types import ANY, MAX_SEEN_PARTS, NULL, ValueType

WITHOUT_SCHEMA: Final = ("jsonl", "webdataset", "images", "audio")
"""The formats whose samples may have different fields, so that only all files together prove a field unknown."""


def applied(
    query: Query,
    format: Format,
    name: str,
    stream: BinaryIO,
    parsing: Parsing,
    settings: dict[str, Any],
    scanned: Scanned,
) -> Scanned:
    """Apply the query to a file's scan result, removing the fields and samples that it does not select.

    Raises:
        InvalidDataset: the query does not fit the file, or a cast fails and ``on_error`` is ``refuse``.
    """
    if not scanned.cuts or metadata.SETTING in settings:  # planning has filtered metadata rows
        return scanned
    file_summary = _as_dataset(format, name, settings, scanned)
    noted = Noted(lacking=missing_in(query, format.name, name, file_summary.fields))
    if query.columns and noted.lacking.keys() >= {*query.columns}:
        scanned.warnings.append(f"{name} has none of the chosen columns, so its samples are nulls.")
    if query.judged:
        try:
            noted = msgspec.structs.replace(noted, hints=hints_of(query, file_summary))
            judging = _FilterPass(query, format, name, parsing, scanned, noted)
        except filters.Mismatch as error:
            raise mismatch(name, error) from None
        noted = querying.undecoded().run(judging.run, _chunks(name, stream, file_summary, scanned))
    scanned.fields = of_file(query, format.name, scanned.fields)
    scanned.note[SETTING] = msgspec.to_builtins(noted, builtin_types=[bytes])
    return scanned


def of_file(query: Query | None, format: str, fields: tuple[Field, ...]) -> tuple[Field, ...]:
    """Return a file's fields after the query, which is the form in which files are compared."""
    if query is None:
        return fields
    if format == "csv":  # its types are not settled yet
        return tuple(
            field for field in fields if query.chosen is None or field.name in query.chosen
        )
    return query.fields(fields)


def settled(summary: Summary, planned: dict[str, Any], filter_warnings: Sequence[str]) -> Summary:
    """Apply the query to the merged summary's fields and settings, and prepend the warnings from ``concluded``."""
    if (query := query_in(planned)) is None:
        return summary
    fields = query.fields(summary.fields, is_final=True)
    settings = summary.settings | {SETTING: planned[SETTING]}
    if "classes" in settings and all(field.name != "label" for field in fields):
        settings["classes"] = []
    warnings = (*filter_warnings, *summary.warnings)
    return msgspec.structs.replace(summary, fields=fields, settings=settings, warnings=warnings)


def concluded(
    settings: dict[str, Any], notes: Sequence[dict[str, Any]], of_files: NDArray[Any], kept: int
) -> list[str]:
    """Check the query's results across all files, and return a message on how many samples the filter retains.

    Args:
        notes: the files' distinct decoding metadata, which includes the query's results.
        of_files: each file's position in ``notes``.
        kept: the total number of retained samples.

    Raises:
        InvalidDataset: a queried field is in no file, or the filter retains nothing.
    """
    if (query := query_in(settings)) is None or metadata.SETTING in settings:
        return []
    counts = np.bincount(of_files, minlength=len(notes)).tolist()
    results = [
        (querying.noted_in(note), files)
        for note, files in zip(notes, counts, strict=True)
        if SETTING in note
    ]
    for name in query.names if results else ():
        if all(name in noted.lacking for noted, _ in results):
            raise query.unknown(
                "the dataset", name, min(result.lacking[name] for result, _ in results)
            )
    total = kept + sum(noted.filtered_out * files for noted, files in results)
    if total and not kept:
        raise InvalidDataset(
            f"The filter keeps none of {counted(total, 'sample')}. Check their values in a preview of the dataset "
            "without it; a comparison with a null never holds.",
            field="parsing.filter",
        )
    return [f"The filter keeps {kept:,} of {counted(total, 'sample')}."] if query.filter else []


def mismatch(where: str, error: filters.Mismatch) -> InvalidDataset:
    return InvalidDataset(
        f"{where}: the filter {error}. Correct it, or give the field one type with --cast.",
        field="parsing.filter",
    )


def _as_dataset(format: Format, name: str, planned: dict[str, Any], scanned: Scanned) -> Summary:
    """Return the summary that a dataset consisting of only this file would have."""
    if format.name == "csv":  # settling would reject ambiguities that other files may resolve
        fields, settings = tuple(Field(field.name, ANY) for field in scanned.fields), planned
    else:
        fields, settings = format.settle(planned, {scanned.fields: name})
        fields = labels.of_files(fields, {scanned.fields: name})
    fields, settings = partitions.settled(format.name, planned, fields, settings)
    return Summary(format=format.name, fields=fields, settings=settings)


def missing_in(query: Query, format: str, file: str, fields: tuple[Field, ...]) -> dict[str, str]:
    """Return the queried fields that a file does not have, with suggestions. Raise if its schema rules them out."""
    if format not in WITHOUT_SCHEMA:
        query.check_has(file, (field.name for field in fields))
    known = list(paths.names_in(whole := as_struct(fields)))
    if 2 * len(known) >= MAX_SEEN_PARTS:  # the recorded fields may be incomplete
        return {}
    missing = {
        name: advice_on(name, known) for name in query.names if not paths.type_at(whole, name)
    }
    for name, advice in missing.items() if format in ("parquet", "arrow") else ():
        holder = paths.type_at(whole, name.rpartition(".")[0])
        if holder and holder.item != NULL:  # other files must have the same members
            raise query.unknown(file, name, advice)
    return missing


def hints_of(query: Query, alone: Summary) -> dict[str, filters.Hint]:
    classes = labels.classes_of(alone)
    named = [
        msgspec.structs.replace(field, classes=classes.get(field.name, ()))
        for field in alone.fields
    ]
    whole, hints = as_struct(query.cast_fields(named)), {}
    for name in query.filtered:
        assert query.tree is not None
        type = paths.type_at(whole, name) or ValueType(ANY)
        if hint := filters.hint_for(query.tree, name, type, classes.get(name, ())):
            hints[name] = hint
    return hints


def _chunks(
    name: str, stream: BinaryIO, alone: Summary, scanned: Scanned
) -> Iterator[tuple[Cut, Chunk]]:
    def read(cut: Cut) -> bytes:
        stream.seek(cut.offset)
        if hash_of(data := stream.read(cut.length)) != cut.hash:
            raise InvalidDataset(
                f"{name} has changed while it was read. Register the files again, when nothing writes to them."
            )
        return data

    file_bytes, shared = stream.seek(0, 2), read(scanned.shared) if scanned.shared else b""
    for cut in scanned.cuts:
        place = (file_bytes, cut.offset, cut.rows, cut.detail)
        yield cut, Chunk(read(cut), name, *place, shared, scanned.note, alone.settings)


class _FilterPass:
    """The second pass over a file, which evaluates the filter and casts.

    It decodes chunks exactly as readers will, so that both retain the same samples.
    """

    def __init__(
        self,
        query: Query,
        format: Format,
        name: str,
        parsing: Parsing,
        scanned: Scanned,
        noted: Noted,
    ) -> None:
        self._query, self._format, self._name, self._parsing = query, format, name, parsing
        self._scanned, self._noted = scanned, noted
        self._is_kept = querying.judge_of(query, noted.hints, tries_casts=True)

    def run(self, chunks: Iterator[tuple[Cut, Chunk]]) -> Noted:
        scanned, skipped = self._scanned, self._scanned.skipped
        cuts, thinned = [], []
        longest: list[tuple[int, int]] = []
        seen = count = 0
        for cut, chunk in chunks:
            stored, rows = querying.to_judge(self._format, chunk, self._query.judged)
            before = scanned.skipped
            kept_rows = self._kept(rows, chunk.rows, cache(partial(_places, stored, chunk)))
            if kept_rows:
                cuts.append(cut._replace(rows=len(kept_rows)))
                sizes = _sizes(stored, cut, scanned.sizes[seen : seen + cut.rows])
                numbered = ((sizes[row], number) for number, row in enumerate(kept_rows, count))
                longest = heapq.nlargest(
                    MAX_LONGEST, [*longest, *numbered], key=lambda entry: entry[0]
                )
            if 0 < len(kept_rows) < cut.rows:
                thinned.append((cut.offset, cut.rows, scanned.skipped > before))
            seen, count = seen + cut.rows, count + len(kept_rows)
        scanned.cuts, scanned.longest = cuts, longest
        return msgspec.structs.replace(
            self._noted,
            thinned=np.array(thinned, THINNED_ROW).tobytes(),
            filtered_out=seen - count - (scanned.skipped - skipped),
        )

    def _kept(
        self, rows: Rows, count: int, places: Callable[[], tuple[str, list[int]]]
    ) -> list[int]:
        kept_rows = []
        for row in range(count):
            try:
                if self._is_kept(rows[row]):
                    kept_rows.append(row)
            except Lossy as error:
                unit, numbers = places()
                self._scanned.leave_out(self._name, numbers[row], str(error), self._parsing, unit)
            except filters.Mismatch as error:
                unit, numbers = places()
                raise mismatch(f"{self._name}, {unit} {numbers[row]}", error) from None
        return kept_rows


def _sizes(rows: Rows, cut: Cut, counted_bytes: Sequence[int]) -> Sequence[int]:
    if isinstance(rows, lines.Records):
        sizes: list[int] = np.diff(rows.borders).tolist()
        return sizes
    return counted_bytes or [cut.length // cut.rows] * cut.rows


def _places(rows: Rows, chunk: Chunk) -> tuple[str, list[int]]:
    """Return the unit for error messages (line, element or sample) and each sample's number in its file."""
    if not isinstance(rows, lines.Records):
        return "sample", [chunk.detail + row + 1 for row in tally.kept_rows(chunk)]
    if chunk.note.get("array"):
        return "element", list(range(1, chunk.rows + 1))
    text = encodings.as_utf8(chunk.data, chunk.note.get("encoding", encodings.UTF8))
    left_out = set(np.frombuffer(chunk.note.get("left_out", b""), "<i8").tolist())
    filled = [
        number
        for number, line in enumerate(lines.split(text), chunk.detail)
        if line.strip(lines.BLANK) and number not in left_out
    ]
    numbers, at = [], 0
    for row in range(chunk.rows):  # a record may have several lines
        numbers.append(filled[at])
        record = rows.data[rows.borders[row] : rows.borders[row + 1]]
        at += sum(1 for line in lines.split(record) if line.strip(lines.BLANK))
    return "line", numbers
