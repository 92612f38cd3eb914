"""The ``verify`` task: reads every chunk from the store again and compares it with its hash in the index."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Mapping
from pathlib import PurePosixPath

from distroml.errors import DatasetChanged
from distroml.model.datasets.task_jobs import Lot
from distroml.runtime.datasets.formats import metadata
from distroml.runtime.datasets.formats.compression import plain_name
from distroml.runtime.datasets.index import Index, Span
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.interface import DataStore
from distroml.runtime.datasets.tasks.lots import cut_for_reading
from distroml.runtime.datasets.tasks.prefetch import ahead
from distroml.runtime.datasets.tasks.rank import ProgressCallback, Rank


def verify(rank: Rank, store: DataStore, index: Index) -> None:
    """Verify this rank's share of the files, and record and log those that are missing, replaced or new."""
    present = {file.name: file.size_bytes for file in store.list()}
    lots = cut_for_reading(index.files["size_bytes"])

    def check(number: int, reached: ProgressCallback) -> Lot:
        names = [index.names[file] for file in lots[number]]
        differences = {
            "missing": [name for name in names if name not in present],
            "replaced": _replaced(store, index, lots[number], present, reached),
            "new": _new(index, present) if number == 0 else [],
        }
        for span in metadata.sources_of(index) if number == 0 else ():
            if span.file not in present:
                differences["missing"].append(span.file)
            elif not _is_same(DirectSupply(store), span):
                differences["replaced"].append(span.file)
        for what, files in differences.items():
            for name in files:
                print(f"{what}: {name!r}")
        return Lot(number=number, count=len(lots), files=differences)

    sizes = [int(index.files["size_bytes"][lot.start : lot.stop].sum()) for lot in lots]
    rank.work(sizes, len(index.names), check)


def _replaced(
    store: DataStore,
    index: Index,
    files: range,
    present: Mapping[str, int],
    reached: ProgressCallback,
) -> list[str]:
    supply, sizes = DirectSupply(store), index.files["size_bytes"]
    existing = [file for file in files if index.names[file] in present]
    replaced = {file for file in existing if present[index.names[file]] != sizes[file]}
    names, done_bytes = {index.names[file] for file in replaced}, 0

    spans = (span for file in existing if file not in replaced for span in _spans(index, file))
    for span, is_same in ahead(lambda span: (span, _is_same(supply, span)), spans):
        if not is_same:
            names.add(span.file)
        reached(done_bytes := done_bytes + span.length)
    return sorted(names)


def _is_same(supply: DirectSupply, span: Span) -> bool:
    try:
        supply.fetch(span)
    except DatasetChanged:
        return False
    return True


def _spans(index: Index, file: int) -> Iterator[Span]:
    first, end = (bisect_left(index.chunks["file"], number) for number in (file, file + 1))
    yield from map(index.span, range(first, end))
    if shared := index.shared_span(file):
        yield shared


def _new(index: Index, present: Mapping[str, int]) -> list[str]:
    """Return the files that are not in the index but have the same suffix as a file that is."""
    kinds = {_kind(name) for name in index.names}
    return sorted(name for name in present.keys() - set(index.names) if _kind(name) in kinds)


def _kind(name: str) -> str:
    return PurePosixPath(plain_name(name)).suffix.lower()
