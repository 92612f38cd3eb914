"""``prepare``: each lot of the source's chunks becomes files, which are indexed as they are written.

The lots and the names of their files follow from the source and the order alone, so any number of ranks, and any number of
attempts, write the same bytes. The new version has the files that finished lots name, whatever else lies beside them.
"""

from __future__ import annotations

import contextlib
import functools
import operator
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, Final

import msgspec

from distroml.dataset_tasks import DROPPED, READ, Lot, Order, key_of
from distroml.errors import DatasetChanged, InvalidDataset
from distroml.runtime.dataset_jobs.lots import cut
from distroml.runtime.dataset_jobs.packing import (
    LinePacker,
    Packer,
    RecordPacker,
    TokenPacker,
    Unfit,
    fits_lines,
    has_files,
)
from distroml.runtime.dataset_jobs.patience import ahead
from distroml.runtime.dataset_jobs.rank import Rank, Reached
from distroml.runtime.dataset_jobs.transforming import Expand, expander
from distroml.runtime.datasets.formats.decoding import rows_of
from distroml.runtime.datasets.formats.interface import Rows, Sample
from distroml.runtime.datasets.index import Index, Span
from distroml.runtime.datasets.indexing.parts import encode_part
from distroml.runtime.datasets.indexing.scanning import scan
from distroml.runtime.datasets.reading.waits import patiently
from distroml.runtime.datasets.stores.interface import DataStore, Listed, Range, Supply

MARK: Final = ".prepared"
"""A file with the key of the preparation that a place belongs to."""
MAX_PROBED = 1000
"""Samples that are tried to see what a transform makes of images and bytes."""


def prepare(rank: Rank, order: Order, target: DataStore, source: Index, supply: Supply) -> None:
    """Write this rank's files, and leave a part of the index for each. The job's code is beside ``rank.results``."""
    how, code = order.preparation, rank.results.parent
    assert how is not None
    assert order.source is not None
    expand = expander(how.transform, code)
    if how.tokenizer is not None:
        packer: Packer = TokenPacker(code / how.tokenizer, how)
    elif how.transform is None:
        is_plain = fits_lines(source.summary)
        packer = (
            LinePacker(is_unchanged=True)
            if is_plain
            else RecordPacker(source.summary, is_unchanged=True)
        )
    elif _makes_files(source, supply, expand):
        packer = RecordPacker(source.summary, is_unchanged=False)
    else:
        packer = LinePacker(is_unchanged=False)
    _claim(target, key_of(order.source, how))
    lots = cut(source.chunks["length"], how.lot_bytes)

    def written(number: int, reached: Reached) -> Lot:
        tally: Counter[str] = Counter()
        samples = _samples(source, supply, lots[number], reached, packer.read)
        plans, parts = [], []
        for count, data in enumerate(
            packer.files(_taken(samples, source, expand, packer, tally), tally)
        ):
            name = f"part-{number:04}-{count:04}{packer.suffix}"
            in_memory = _InMemory({name: data, **packer.beside}, target.url)
            planned = packer.planned(in_memory)
            parts.append(encode_part(scan(in_memory, planned, planned.files, packer.parsing)))
            plans.append(msgspec.msgpack.encode(planned))
            for path, contents in in_memory.files.items():
                target.write(path, contents)
        return Lot(
            number=number, count=len(lots), parts=tuple(parts), plans=tuple(plans), tally=tally
        )

    sizes = [int(source.chunks["length"][lot.start : lot.stop].sum()) for lot in lots]
    rank.work(sizes, len(source.names), written)


def _makes_files(source: Index, supply: Supply, expand: Expand) -> bool:
    """Whether the first sample that a transform makes of a dataset with images or bytes has some too. Alike on all ranks."""
    if not any("image" in one.type or "bytes" in one.type for one in source.summary.fields):
        return False
    first = _samples(source, supply, range(len(source.chunks)), lambda _: None, operator.getitem)
    with contextlib.suppress(Unfit):  # the lot that has this sample says so
        for number, sample in islice(first, MAX_PROBED):
            if made := expand(sample, number):
                return any(map(has_files, made))
    return True


def _claim(target: DataStore, key: str) -> None:
    """Never replace the files of anything else. The mark is read last, since another rank may write it meanwhile."""
    mark, other = f"{key}\n".encode(), None
    with contextlib.suppress(InvalidDataset):  # there is no such directory yet
        other = next(target.list(), None)
    if other is not None:
        with contextlib.suppress(DatasetChanged):
            if target.read(MARK, 0, len(mark)).data == mark:
                return
        raise InvalidDataset(
            f"{target.url} has other files already, such as {other.name!r}. Name an empty place with --to."
        )
    try:
        target.write(MARK, mark)
    except InvalidDataset as error:
        raise InvalidDataset(
            f"{error.detail} Or name another place for the prepared files with --to."
        ) from None


def _samples(
    index: Index,
    supply: Supply,
    chunks: range,
    reached: Reached,
    read: Callable[[Rows, int], Sample],
) -> Iterator[tuple[int, Sample]]:
    """Each with its id."""

    def fetch(span: Span) -> bytes:
        return patiently(lambda: supply.fetch(span), what=repr(span.file))

    shared_of = functools.lru_cache(1)(fetch)
    done_bytes = 0
    for chunk, data in zip(chunks, ahead(fetch, map(index.span, chunks)), strict=True):
        shared = index.shared_span(int(index.chunks["file"][chunk]))
        rows = rows_of(index, chunk, data, shared_of(shared) if shared else b"")
        first, count = int(index.first_ids[chunk]), int(index.chunks["rows"][chunk])
        for row in range(count):
            yield first + row, read(rows, row)
            reached(done_bytes + len(data) * (row + 1) // count)
        done_bytes += len(data)


def _taken(
    samples: Iterator[tuple[int, Sample]],
    index: Index,
    expand: Expand,
    packer: Packer,
    tally: Counter[str],
) -> Iterator[Any]:
    for number, sample in samples:
        try:
            taken = [packer.taken(one) for one in expand(sample, number)]
        except Unfit as error:
            file, place = index.place_of(number)
            raise InvalidDataset(f"Sample #{number} ({file}, sample {place}) {error}.") from None
        tally[READ] += 1
        tally[DROPPED] += not taken
        yield from taken


class _InMemory:
    """Files that are about to be written, as a store."""

    def __init__(self, files: dict[str, bytes], url: str) -> None:
        self.files, self.url = files, url

    def list(self) -> Iterator[Listed]:
        return (Listed(name, len(data)) for name, data in self.files.items())

    def read(self, name: str, offset: int, length: int) -> Range:
        return Range(self.files[name][offset : offset + length], len(self.files[name]))

    def write(self, name: str, data: bytes) -> None:
        self.files[name] = data
