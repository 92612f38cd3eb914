"""Names a sample so that a person can find it in the files."""

from __future__ import annotations

from typing import Final

import numpy as np

from distroml.errors import DistroMLError
from distroml.runtime.datasets.formats import encodings, lines
from distroml.runtime.datasets.queries.query import query_in
from distroml.runtime.datasets.reading.dataset import Dataset
from distroml.runtime.datasets.reading.member import Member

_LINE_FORMATS: Final = ("jsonl", "csv", "text")
_NOT_BY_LINE: Final = ("packed", "array", "sample_by")
"""Decoding metadata keys of files that are compressed, are one JSON document, or have multi-line samples."""


def name_sample(dataset: Dataset, number: int) -> str:
    """Describe the sample with id ``number`` for a message, as in ``Sample #333 of chats@1 (chats.jsonl, line 334)``."""
    at = int(np.searchsorted(dataset.first_ids, number, "right")) - 1
    member, number = dataset.members[at], number - int(dataset.first_ids[at])
    file, place = member.index.place_of(number)
    line = _line_of(member, number)
    where = f"sample {place}" if line is None else f"line {line}"
    return f"Sample #{number} of {member.name} ({file}, {where})"


def _line_of(member: Member, number: int) -> int | None:
    """Find the line of a sample by reading its chunk again. Return None unless it is certain."""
    index = member.index
    chunk = int(index.chunks_of(np.array([number]))[0])
    file, _, _, samples, first_line, _ = index.chunks[chunk].item()
    note = index.notes[index.files["note"][file]]
    is_by_line = index.summary.format in _LINE_FORMATS and note.keys().isdisjoint(_NOT_BY_LINE)
    if not is_by_line or query_in(index.summary.settings):
        return None
    try:
        stored = member.supply.fetch(index.span(chunk))
    except DistroMLError:
        return None  # the error about the sample matters more
    text = encodings.as_utf8(stored, note.get("encoding", encodings.UTF8))
    left_out = set(np.frombuffer(note.get("left_out", b""), "<i8").tolist())
    numbered = enumerate(lines.split(text), first_line)
    sample_lines = [at for at, line in numbered if at not in left_out and line.strip(lines.BLANK)]
    return sample_lines[number - index.first_id(chunk)] if len(sample_lines) == samples else None
