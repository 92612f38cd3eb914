"""Selects the samples of a preview, within a limit on the chunks to fetch."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from distroml.errors import InvalidDataset, NotFound
from distroml.runtime.datasets.formats import metadata
from distroml.runtime.datasets.index import Index, Span
from distroml.runtime.datasets.previews.documents import Wanted

MAX_FETCHED_BYTES = 64 * 2**20
"""The limit on the total size of a preview's chunks. The first chunk alone may exceed it."""
MAX_CHUNK_BYTES = 512 * 2**20


class Pick(Struct, frozen=True, array_like=True):
    """A selected sample and its position in the partial index."""

    id: int
    number: int
    chunk: int
    row: int


class Picked(NamedTuple):
    picks: list[Pick]
    excerpt: Index
    """A partial index with only the files and chunks of the selected samples."""
    is_truncated: bool

    @property
    def spans(self) -> list[Span]:
        """The spans to fetch: the chunks, followed by the shared sections of their files."""
        index = self.excerpt
        shared = map(index.shared_span, range(len(index.names)))
        return [*map(index.span, range(len(index.chunks))), *filter(None, shared)]


def pick(index: Index, wanted: Wanted) -> Picked:
    """Select the samples for a preview, deterministically.

    Raises:
        NotFound: the sample ``wanted.at`` does not exist.
        InvalidDataset: even a single chunk is too large.
    """
    requested = _requested_ids(index, wanted)
    chunks, affordable = _affordable(index, requested)
    chunks.sort()  # as an index has them
    ids = requested[:affordable]
    if wanted.which == "random" and affordable < len(requested):
        ids = _drawn_within(index, chunks, wanted)
    picks = []
    for sample, chunk in zip(ids, index.chunks_of(np.array(ids, np.int64)).tolist(), strict=True):
        row = sample - index.first_id(chunk)
        picks.append(Pick(sample, index.place_of(sample)[1], chunks.index(chunk), row))
    return Picked(picks, metadata.trimmed(_excerpt(index, chunks)), len(ids) < len(requested))


def _requested_ids(index: Index, wanted: Wanted) -> list[int]:
    samples = index.extent.samples
    if wanted.which == "longest":
        return list(index.summary.longest[: wanted.count])
    if wanted.which == "random":
        return _drawn(samples, wanted)
    if wanted.at >= samples:
        raise NotFound(f"There is no sample {wanted.at:,}: their ids go from 0 to {samples - 1:,}.")
    return list(range(wanted.at, min(wanted.at + wanted.count, samples)))


def _drawn(among: int, wanted: Wanted) -> list[int]:
    drawn = np.random.default_rng(wanted.seed).choice(
        among, min(wanted.count, among), replace=False
    )
    return [int(number) for number in drawn]


def _drawn_within(index: Index, chunks: list[int], wanted: Wanted) -> list[int]:
    """Draw random samples from ``chunks`` only, to fill a preview when few chunks can be fetched."""
    firsts = np.cumsum([0, *index.chunks["rows"][chunks]])
    places = np.array(_drawn(int(firsts[-1]), wanted))
    owners = np.searchsorted(firsts, places, "right") - 1
    first_ids = index.ids.before(np.array(chunks, np.int64))
    return [int(number) for number in first_ids[owners] + places - firsts[owners]]


def _affordable(index: Index, ids: list[int]) -> tuple[list[int], int]:
    """Return the chunks for the longest prefix of ``ids`` that fits the fetch limit, and that prefix's length."""
    chunks: list[int] = []
    files: set[int] = set()
    spent_bytes = 0
    for place, chunk in enumerate(index.chunks_of(np.array(ids, np.int64)).tolist()):
        if chunk in chunks:
            continue
        file = int(index.chunks["file"][chunk])
        spent_bytes += int(index.chunks["length"][chunk])
        spent_bytes += 0 if file in files else int(index.files["shared_length"][file])
        if chunks and spent_bytes > MAX_FETCHED_BYTES:
            return chunks, place
        if not chunks and spent_bytes > MAX_CHUNK_BYTES:
            raise InvalidDataset(
                f"{index.names[file]} can only be read in a piece of {spent_bytes / 2**20:,.0f} MiB, and a preview "
                f"reads {MAX_CHUNK_BYTES / 2**20:,.0f} MiB at most. Inspect it in Python, with distroml.dataset."
            )
        chunks.append(chunk)
        files.add(file)
    return chunks, len(ids)


def _excerpt(index: Index, chunks: list[int]) -> Index:
    rows = index.chunks[chunks]
    files, rows["file"] = np.unique(rows["file"], return_inverse=True)
    table = index.files[files]
    notes, table["note"] = np.unique(table["note"], return_inverse=True)
    return Index(
        replace(index.summary, longest=(), findings=(), warnings=()),
        [index.names[file] for file in files],
        table,
        rows,
        [index.notes[note] for note in notes],
    )
