"""A reader keeps a large index in a temporary file. It is the same index, with the same digest."""

from __future__ import annotations

import errno
import io
import pickle
import re
import tempfile
import tracemalloc
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import zstandard
from blake3 import blake3

from distroml.errors import InvalidDataset
from distroml.runtime.datasets import index as indexes
from distroml.runtime.datasets import spooling
from distroml.runtime.datasets.index import CHUNK_ROW, FILE_ROW, Index, Summary
from distroml.runtime.datasets.order import paging, sums
from distroml.runtime.datasets.reading.dataset import Dataset, Member
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.local import LocalStore
from tests.runtime.datasets.indexed import index_of
from tests.runtime.datasets.samples import write_dataset


@pytest.fixture
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spooling, "IN_MEMORY_BYTES", 100)
    monkeypatch.setattr(paging, "BLOCK_ROWS", 7)
    monkeypatch.setattr(sums, "PLAIN_COUNTS", 0)


def made_up(files: int, chunks: int) -> Index:
    rng, table, rows = (
        np.random.default_rng(0),
        np.zeros(files, FILE_ROW),
        np.zeros(chunks, CHUNK_ROW),
    )
    table["size_bytes"], rows["length"] = 9, 9
    rows["file"] = np.sort(rng.integers(0, files, chunks))
    rows["rows"] = rng.integers(1, 2000, chunks)
    rows["hash"] = np.frombuffer(rng.bytes(16 * chunks), "V16")
    names = [f"{number:06}" for number in range(files)]
    return Index(Summary(format="text"), names, table, rows, [{"b": 1, "a": b"2"}])


def streamed(data: bytes) -> Index:
    return indexes.decode_stream(io.BytesIO(data).read, len(data))


@pytest.mark.parametrize(
    ("files", "chunks"), [(1, 0), (15, 15), (16, 16), (4097, 4096), (70_000, 9)]
)
def test_stored_bytes_and_digest_are_those_of_one_message(files: int, chunks: int) -> None:
    index = made_up(files, chunks)
    whole = indexes._Packed(
        format=1,
        summary=index.summary,
        names=index.names,
        notes=index.notes,
        files=indexes.to_columns(index.files),
        chunks=indexes.to_columns(index.chunks),
    )
    plain = msgspec.msgpack.encode(whole, order="deterministic")
    assert zstandard.decompress(indexes.encode(index)) == plain
    assert index.digest == blake3(plain).hexdigest()


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["jsonl", "parquet"])
def test_samples_are_the_same_from_a_mapped_index(
    kind: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    def read(index: Index) -> Any:
        data = Dataset([Member("a", index, DirectSupply(LocalStore(place)))])
        places = [index.place_of(sample) for sample in range(len(data))]
        batches = list(data.batches(50, epochs=2, collate=list))
        copied = pickle.loads(pickle.dumps(data))
        return index.digest, index.extent, places, batches, copied[:]

    place = write_dataset(kind, tmp_path, samples=500, files=8)
    expected = read(index := index_of(place, chunk_bytes=256))
    request.getfixturevalue("small_limits")
    mapped = streamed(indexes.encode(index))
    assert not mapped.chunks.flags.writeable
    np.testing.assert_equal(read(mapped), expected)


@pytest.mark.integration
def test_neither_the_table_nor_its_pages_stay_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spooling, "IN_MEMORY_BYTES", 2**20)
    monkeypatch.setattr(paging, "BLOCK_ROWS", 2**12)
    monkeypatch.setattr(sums, "PLAIN_COUNTS", 0)
    data = indexes.encode(made_up(100, 400_000))
    tracemalloc.start()
    try:
        index = streamed(data)
        Member("a", index, DirectSupply(LocalStore("."))).order(0).locate(1, np.array([7]))
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak_bytes < index.chunks.nbytes * 0.75
    own = rf"(?ms)^0*{index.chunks.ctypes.data:x}-.*?^Rss: +(\d+)"
    assert re.findall(own, Path("/proc/self/smaps").read_text()) == ["0"]


@pytest.mark.usefixtures("small_limits")
def test_files_out_of_order_are_found_between_blocks() -> None:
    index = made_up(2, 14)
    index.chunks["file"] = [1] * 7 + [0] * 7
    with pytest.raises(InvalidDataset, match="not in the order of their files"):
        streamed(indexes.encode(index))


@pytest.mark.usefixtures("small_limits")
def test_a_stream_that_ends_early_is_no_index() -> None:
    with pytest.raises(InvalidDataset, match="not the index of a dataset"):
        streamed(indexes.encode(made_up(2, 9000))[:-100])


@pytest.mark.usefixtures("small_limits")
@pytest.mark.parametrize("capacity_bytes", [0, 1000])
def test_on_a_full_disk_it_stays_in_memory(
    capacity_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Full(io.BytesIO):
        def write(self, data: Any) -> int:
            if self.tell() == capacity_bytes:
                raise OSError(errno.ENOSPC, "No space left on device")
            return super().write(data[: capacity_bytes - self.tell()])

    index = made_up(30, 100)
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda buffering: Full())
    with pytest.warns(UserWarning, match="No space left.*stays in memory.*TMPDIR"):
        assert streamed(indexes.encode(index)).digest == index.digest
