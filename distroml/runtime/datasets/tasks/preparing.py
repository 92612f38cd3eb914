"""The ``prepare`` task: converts each lot (a range of source chunks) into new files, and indexes them.

Lots and file names depend only on the source and the task's options, so any number of ranks or attempts writes the same
bytes. The new version consists of the files listed by finished lots, regardless of other files at the location.
"""

from __future__ import annotations

import contextlib
import functools
import operator
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any, Final

from distroml.errors import DatasetChanged, InvalidDataset
from distroml.model.datasets.task_jobs import (
    DROPPED,
    READ,
    RESPELLED,
    Lot,
    Order,
    Preparation,
    key_of,
)
from distroml.runtime.datasets.formats.decoding import rows_of
from distroml.runtime.datasets.formats.interface import Rows, Sample
from distroml.runtime.datasets.index import Index, Span
from distroml.runtime.datasets.indexing.parts import encode_part, encode_plan
from distroml.runtime.datasets.indexing.scanning import scan
from distroml.runtime.datasets.reading.waits import with_retries
from distroml.runtime.datasets.stores.interface import DataStore, Listed, Range, Supply
from distroml.runtime.datasets.tasks.documents import TextPacker
from distroml.runtime.datasets.tasks.lots import cut
from distroml.runtime.datasets.tasks.packing import (
    LinePacker,
    Packer,
    RecordPacker,
    TokenPacker,
    Unfit,
    fits_lines,
    has_files,
)
from distroml.runtime.datasets.tasks.prefetch import ahead
from distroml.runtime.datasets.tasks.rank import ProgressCallback, Rank
from distroml.runtime.datasets.tasks.transforming import Expand, expander

MARK: Final = ".prepared"
"""The marker file that holds the key of the preparation which owns an output location."""
MAX_PROBED = 1000
"""The maximum number of samples probed to see whether a transform outputs images or bytes."""


def prepare(rank: Rank, order: Order, target: DataStore, source: Index, supply: Supply) -> None:
    """Write this rank's output files and a partial index for each. User code is in the parent of ``rank.results``."""
    how, code = order.preparation, rank.results.parent
    assert how is not None
    assert order.source is not None
    expand = expander(how.transform, code)
    if how.tokenizer is not None:
        packer = _token_packer(code, how, source)
    elif how.transform is None:
        is_plain = fits_lines(source.summary)
        packer = (
            LinePacker(is_unchanged=True)
            if is_plain
            else RecordPacker(source.summary, is_unchanged=True)
        )
    else:
        dropped, makes_files = _probed(source, supply, expand)
        expand = _skipping(dropped, expand)
        packer = (
            RecordPacker(source.summary, is_unchanged=False)
            if makes_files
            else LinePacker(is_unchanged=False)
        )
    _claim(target, key_of(order.source, how))
    lots = cut(source.chunks["length"], how.lot_bytes)

    def written(number: int, reached: ProgressCallback) -> Lot:
        tally: Counter[str] = Counter()
        samples = _samples(source, supply, lots[number], reached, packer.read)
        plans, parts = [], []
        for count, data in enumerate(_files(samples, source, expand, packer, tally)):
            # Release 0.4.0 wrote other bytes for such chats, and a registered version may still need its files.
            variant = "-roles" if tally[RESPELLED] else ""
            name = f"part-{number:04}-{count:04}{variant}{packer.suffix}"
            in_memory = _InMemory({name: data, **packer.beside}, target.url)
            planned = packer.planned(in_memory)
            parts.append(encode_part(scan(in_memory, planned, planned.files, packer.parsing)))
            plans.append(encode_plan(planned))
            for path, contents in in_memory.files.items():
                target.write(path, contents)
        return Lot(
            number=number, count=len(lots), parts=tuple(parts), plans=tuple(plans), tally=tally
        )

    sizes = [int(source.chunks["length"][lot.start : lot.stop].sum()) for lot in lots]
    rank.work(sizes, len(source.names), written)


def _token_packer(code: Path, how: Preparation, source: Index) -> Packer:
    assert how.tokenizer is not None
    if how.chat is not None:
        from distroml.runtime.datasets.tasks.chats.packing import (
            ChatPacker,  # only this needs jinja2
        )

        return ChatPacker(code / how.tokenizer, code / how.chat, how, source.summary.format)
    return (TextPacker if how.isolate else TokenPacker)(code / how.tokenizer, how)


def _probed(source: Index, supply: Supply, expand: Expand) -> tuple[int, bool]:
    """Run the transform on the first samples of a dataset with images or bytes, to choose the output format.

    The result is the same on all ranks.

    Returns:
        The number of leading samples that the transform dropped, and whether its output may contain images or bytes.
    """
    kinds = ("image", "audio", "bytes")
    if not any(kind in field.type for field in source.summary.fields for kind in kinds):
        return 0, False
    first = _samples(source, supply, range(len(source.chunks)), lambda _: None, operator.getitem)
    dropped = 0
    with contextlib.suppress(Unfit):  # the lot that has this sample reports it
        for number, sample in islice(first, MAX_PROBED):
            if outputs := expand(sample, number):
                return dropped, any(map(has_files, outputs))
            dropped += 1
    return dropped, True


def _skipping(dropped: int, expand: Expand) -> Expand:
    return lambda sample, number: [] if number < dropped else expand(sample, number)


def _claim(target: DataStore, key: str) -> None:
    """Mark the output location as this preparation's, or raise ``InvalidDataset`` if it holds other files.

    The marker is read after the listing, since another rank may write it in between.
    """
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
    reached: ProgressCallback,
    read: Callable[[Rows, int], Sample],
) -> Iterator[tuple[int, Sample]]:
    """Yield the id and contents of each sample in ``chunks``, reporting progress to ``reached``."""

    def fetch(span: Span) -> bytes:
        return with_retries(lambda: supply.fetch(span), what=repr(span.file))

    shared_of = functools.lru_cache(1)(fetch)
    done_bytes = 0
    for chunk, data in zip(chunks, ahead(fetch, map(index.span, chunks)), strict=True):
        shared = index.shared_span(int(index.chunks["file"][chunk]))
        rows = rows_of(index, chunk, data, shared_of(shared) if shared else b"")
        first, count = index.first_id(chunk), int(index.chunks["rows"][chunk])
        for row in range(count):
            yield first + row, read(rows, row)
            reached(done_bytes + len(data) * (row + 1) // count)
        done_bytes += len(data)


def _files(
    samples: Iterator[tuple[int, Sample]],
    index: Index,
    expand: Expand,
    packer: Packer,
    tally: Counter[str],
) -> Iterator[bytes]:
    number = 0

    def taken() -> Iterator[Any]:
        nonlocal number
        for number, sample in samples:
            items = [packer.taken(output, number) for output in expand(sample, number)]
            tally[READ] += 1
            tally[DROPPED] += not items
            yield from items

    try:
        yield from packer.files(taken(), tally)
    except Unfit as error:
        number = number if error.number is None else error.number
        file, place = index.place_of(number)
        raise InvalidDataset(f"Sample #{number} ({file}, sample {place}) {error}.") from None


class _InMemory:
    """An in-memory store, used to index files before they are written."""

    def __init__(self, files: dict[str, bytes], url: str) -> None:
        self.files, self.url = files, url

    def list(self) -> Iterator[Listed]:
        return (Listed(name, len(data)) for name, data in self.files.items())

    def read(self, name: str, offset: int, length: int) -> Range:
        return Range(self.files[name][offset : offset + length], len(self.files[name]))

    def write(self, name: str, data: bytes) -> None:
        self.files[name] = data
