"""Decodes the stored bytes of a chunk into samples.

A compressed file is a single chunk in the index. Its format splits the decompressed bytes like any other file. These
ranges (**inner cuts**) are recorded in the file's decoding metadata (its *note* in the index), so formats need not
handle compression.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any, Final

import numpy as np

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.formats import compression, partitions, pictures, querying
from distroml.runtime.datasets.formats.interface import (
    Chunk,
    Cut,
    Joined,
    Rows,
    Scanned,
    View,
)
from distroml.runtime.datasets.formats.known import format_named
from distroml.runtime.datasets.formats.spilling import Keeper
from distroml.runtime.datasets.formats.widening import widened
from distroml.runtime.datasets.index import Index
from distroml.runtime.datasets.queries.query import query_in

_PACKED: Final = "packed"
"""The key in a compressed file's decoding metadata that holds its codec and decompressed byte ranges."""


def rows_of(
    index: Index, chunk: int, data: bytes, shared: bytes = b"", keeper: Keeper | None = None
) -> Rows:
    """Decode a chunk into rows, given its verified bytes and those of its file's shared section.

    Raises:
        InvalidDataset: the data does not match the index.
    """
    file, offset, _, rows, detail, _ = index.chunks[chunk].item()
    file_bytes, note, *_ = index.files[file].item()
    summary = index.summary
    whole = Chunk(
        data=data,
        file=index.names[file],
        file_bytes=file_bytes,
        offset=offset,
        rows=rows,
        detail=detail,
        shared=shared,
        note=index.notes[note],
        settings=summary.settings,
        keeper=keeper or Keeper(),
    )
    format = format_named(summary.format)
    try:
        query = query_in(summary.settings)
        decode = partial(querying.decode, query, format) if query else format.decode
        decoded = _unpacked_rows(decode, whole) if _PACKED in whole.note else decode(whole)
        samples = widened(decoded, summary.fields)
        samples = samples if query else partitions.added(samples, format.name, whole)
    except compression.Damaged as error:
        raise InvalidDataset(f"{whole.file}: {error}.") from None
    # The index is untrusted, and its notes cannot be validated earlier because only the format understands them.
    except (LookupError, TypeError, ValueError) as error:
        raise InvalidDataset(
            f"{whole.file} cannot be read as its index says ({error!r}). Register the files again."
        ) from error
    image_mode = summary.settings.get(pictures.SETTING)
    return _with_images(samples, image_mode) if image_mode else samples


def as_one_chunk(inner: Scanned, codec: str, unpacked_bytes: int, stored: Cut) -> Scanned:
    """Convert ``inner``, the scan of a file's decompressed bytes, into a scan with a single chunk.

    ``stored`` is the byte range and hash of the whole compressed file.
    """
    if not inner.cuts:
        return replace(inner, shared=None)
    packed: dict[str, Any] = {"codec": codec}
    first = inner.cuts[0]
    # Trivial cuts are omitted so that many small files can share one note.
    if len(inner.cuts) > 1 or first.length != unpacked_bytes:
        cuts = [(cut.offset, cut.length, cut.rows, cut.detail) for cut in inner.cuts]
        packed["cuts"] = np.array(cuts, "<i8").tobytes()
    if inner.shared:
        packed["shared"] = [inner.shared.offset, inner.shared.length]
    chunk = stored._replace(rows=sum(cut.rows for cut in inner.cuts), detail=first.detail)
    return replace(inner, cuts=[chunk], shared=None, note={**inner.note, _PACKED: packed})


def _unpacked_rows(decode: Callable[[Chunk], Rows], chunk: Chunk) -> Rows:
    packed = chunk.note[_PACKED]
    pieces = compression.unpacked(packed["codec"], io.BytesIO(chunk.data).read)
    cuts = np.frombuffer(packed.get("cuts", b""), "<i8").reshape(-1, 4).tolist()
    if cuts and "shared" not in packed:
        # Decompress one range at a time, so that the whole file is never in memory.
        chunk = replace(chunk, file_bytes=cuts[-1][0] + cuts[-1][1])
        contents = _cut_out(pieces, cuts)
    else:
        (plain := io.BytesIO()).writelines(pieces)
        whole, (offset, length) = plain.getvalue(), packed.get("shared", (0, 0))
        chunk = replace(chunk, file_bytes=len(whole), shared=whole[offset : offset + length])
        cuts = cuts or [[chunk.offset, len(whole), chunk.rows, chunk.detail]]
        contents = (whole[at : at + size] for at, size, _, _ in cuts)
    chunk.keeper.unpacked_bytes = chunk.file_bytes
    parts = [
        decode(replace(chunk, data=data, offset=at, rows=rows, detail=detail))
        for data, (at, _, rows, detail) in zip(contents, cuts, strict=True)
    ]
    return parts[0] if len(parts) == 1 else Joined(parts, [rows for _, _, rows, _ in cuts])


def _cut_out(pieces: Iterator[bytes], cuts: list[list[int]]) -> Iterator[bytes]:
    """Yield the byte ranges ``cuts`` from a stream of decompressed blocks. The ranges must be in file order."""
    piece, start = memoryview(b""), 0
    for at, size, _, _ in cuts:
        parts = [piece[at - start : at + size - start]]
        while start + len(piece) < at + size:
            start += len(piece)
            if (more := next(pieces, None)) is None:
                raise ValueError("it ends too early")
            piece = memoryview(more)
            parts.append(piece[max(0, at - start) : at + size - start])
        yield b"".join(parts)


def _with_images(rows: Rows, how: str) -> Rows:
    """Wrap rows so that their images are decoded in mode ``how`` instead of RGB."""
    return View(rows, lambda row: replace(pictures.taking(), how=how).run(rows.__getitem__, row))
