"""The last indexing step: merging partial indexes. The result does not depend on how files were distributed."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from distroml.common.decoders import decode_msgpack
from distroml.errors import InvalidDataset
from distroml.runtime.datasets.formats import folders, partitions
from distroml.runtime.datasets.formats.known import format_named
from distroml.runtime.datasets.index import (
    CHUNK_ROW,
    FILE_ROW,
    MAX_INDEX_BYTES,
    Field,
    Index,
    Summary,
)
from distroml.runtime.datasets.indexing import querying
from distroml.runtime.datasets.indexing.choosing import some
from distroml.runtime.datasets.indexing.parts import Long, Notes, Part, Remarks
from distroml.runtime.datasets.indexing.planning import Plan
from distroml.runtime.datasets.schema import labels
from distroml.runtime.datasets.schema.fields import index_warnings
from distroml.runtime.datasets.schema.member_names import dotted_name_warnings


def merge(plan: Plan, parts: Iterable[Part]) -> Index:
    """Merge partial indexes, which must cover each of the plan's files exactly once, into the full index.

    Raises:
        InvalidDataset: the files are incompatible or have no samples, or the parts do not match the plan.
    """
    names = [file.name for file in plan.files]
    numbers = {name: number for number, name in enumerate(names)}
    files, pieces = np.zeros(len(names), FILE_ROW), [np.zeros(0, CHUNK_ROW)]
    scans = np.zeros(len(names), np.int64)
    notes, remarks, size_bytes = Notes(), Remarks(), 0
    for part in parts:
        places = _places(part, numbers)
        scans[places] += 1
        files[places] = part.files
        renumbered = np.array([notes.number_of(note) for note in part.notes], np.int32)
        files["note"][places] = renumbered[part.files["note"]]
        pieces.append(part.chunks.copy())
        pieces[-1]["file"] = places[part.chunks["file"]]
        remarks.add(part.remarks)
        if (size_bytes := size_bytes + part.chunks.nbytes) > MAX_INDEX_BYTES // 2:
            raise InvalidDataset(
                f"The dataset has more than {size_bytes // CHUNK_ROW.itemsize:,} chunks, too many for one index. "
                "Register it with larger chunks, or in parts that a job mixes."
            )
    _check_whole(plan, files, scans)
    chunks = np.concatenate(pieces)
    pieces.clear()
    samples = int(chunks["rows"].sum())
    filter_warnings = querying.concluded(plan.settings, notes.all, files["note"], samples)
    if not len(chunks):
        raise InvalidDataset(_why_empty(plan, remarks))
    chunks = chunks[np.argsort(chunks["file"], kind="stable")]
    index = Index(
        _summary(plan, remarks, samples), names, files, chunks, _in_order(files, notes.all)
    )
    index = folders.completed(index, plan.metadata)
    longest = tuple(_id_of(index, sample) for sample in remarks.longest)
    summary = querying.settled(index.summary, plan.settings, filter_warnings)
    return replace(index, summary=msgspec.structs.replace(summary, longest=longest))


def _places(part: Part, numbers: dict[str, int]) -> NDArray[np.int32]:
    try:
        return np.array([numbers[name] for name in part.names], np.int32)
    except KeyError as error:
        raise InvalidDataset(f"{error} was scanned, and is none of the dataset's files.") from None


def _check_whole(plan: Plan, files: NDArray[np.void], scans: NDArray[np.int64]) -> None:
    sizes = np.array([file.size_bytes for file in plan.files], np.int64)
    wrong = np.flatnonzero((scans != 1) | (files["size_bytes"] != sizes))
    if len(wrong):
        raise InvalidDataset(
            f"Not scanned once each, as they were listed: {some([plan.files[place] for place in wrong])}. Register "
            "the files again, when nothing writes to them."
        )


def _in_order(files: NDArray[np.void], notes: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the files' decoding metadata in order of first use, and renumber the references in ``files`` in place."""
    used, firsts = np.unique(files["note"], return_index=True)
    order = used[np.argsort(firsts)]
    renumbered = np.zeros(len(notes), np.int32)
    renumbered[order] = np.arange(len(order))
    files["note"] = renumbered[files["note"]]
    return [notes[number] for number in order]


def _summary(plan: Plan, remarks: Remarks, samples: int) -> Summary:
    schemas: dict[tuple[Field, ...], str] = {}
    for name, schema in sorted(remarks.schemas, key=lambda entry: entry[0]):
        schemas.setdefault(schema, name)
    fields, settings = format_named(plan.format).settle(plan.settings, schemas)
    fields, settings = partitions.settled(plan.format, plan.settings, fields, settings)
    members = [field.name for field in fields] if plan.format == "webdataset" else []
    dotted = dotted_name_warnings(members, samples, len(plan.files))
    return Summary(
        format=plan.format,
        fields=labels.of_files(fields, schemas),
        # The round trip gives the settings the types that they have once stored.
        settings=decode_msgpack(msgspec.msgpack.encode(settings)),
        skipped=remarks.skipped,
        findings=tuple(remarks.findings),
        warnings=(*dotted, *plan.warnings, *index_warnings(fields), *remarks.sentences()),
    )


def _id_of(index: Index, sample: Long) -> int:
    first_chunk = np.searchsorted(index.chunks["file"], bisect_left(index.names, sample.file))
    return index.first_id(int(first_chunk)) + sample.number


def _why_empty(plan: Plan, remarks: Remarks) -> str:
    if remarks.findings:
        first = remarks.findings[0]
        place = f"{first.file}, line {first.line}" if first.line else first.file
        why = f"All that the files hold was left out, first {place}: {first.reason}."
    elif plan.files:
        why = f"Read as {plan.format}, there are none in {some(plan.files)}."
    else:
        why = f"No file is of the format {plan.format}."
    return " ".join(["The dataset has no samples.", why, *plan.warnings])
