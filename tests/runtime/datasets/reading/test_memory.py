"""Compressed chunks are judged by what they unpack to, and beyond a budget are read from temporary files."""

from __future__ import annotations

import gzip
import tempfile
import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import zstandard

from distroml.errors import ConfigError
from distroml.runtime.datasets.formats import spilling
from distroml.runtime.datasets.indexing import scanning
from distroml.runtime.datasets.reading.dataset import Dataset, Member
from distroml.runtime.datasets.reading.decoded import UNPACKED_VARIABLE
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.local import LocalStore
from tests.runtime.datasets.indexed import index_of
from tests.runtime.datasets.samples import FORMATS, write_dataset

MIB = 2**20


def opened(place: Path, **parsing: Any) -> Dataset:
    return Dataset([Member("a", index_of(place, **parsing), DirectSupply(LocalStore(place)))])


def write_dense(place: Path, format: str, files: int) -> Path:
    """Each file is tiny, and unpacks to 2 MiB."""
    text = "a" * 2**14
    for number in range(files):
        if format == "parquet":
            pq.write_table(pa.table({"text": [text] * 128}), place / f"{number}.parquet")
        else:
            lines = f'{{"text":"{text}"}}\n'.encode() * 128
            (place / f"{number}.jsonl.zst").write_bytes(zstandard.compress(lines))
    return place


@pytest.mark.integration
@pytest.mark.parametrize("format", [one for one in FORMATS if one not in ("images", "audio")])
def test_samples_are_the_same_from_temporary_files(
    format: str, tmp_path: Path, monkeypatch: Any
) -> None:
    place = write_dataset(format, tmp_path)
    expected = list(opened(place, chunk_bytes=256))
    for file in [*place.rglob("*")]:
        if file.is_file() and file.suffix != ".json":
            file.write_bytes(gzip.compress(file.read_bytes()))
    monkeypatch.setenv(UNPACKED_VARIABLE, "0")
    monkeypatch.setattr(spilling, "SEGMENT_BYTES", 4096)
    monkeypatch.setattr(spilling, "MAPPED_BYTES", -(2**40))
    data = opened(place, chunk_bytes=256)
    np.testing.assert_equal(list(data), expected)
    assert data._access._chunks._budget._segment.used_bytes


@pytest.mark.integration
@pytest.mark.parametrize("format", ["jsonl", "parquet"])
def test_a_reader_stays_within_its_budget(format: str, tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setenv(UNPACKED_VARIABLE, str(4 * MIB))
    batches = iter(opened(write_dense(tmp_path, format, 16)).batches(32))
    before = pa.system_memory_pool().bytes_allocated()
    tracemalloc.start()
    try:
        assert {len(text) for text in next(batches)["text"]} == {2**14}
        held = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert held + pa.system_memory_pool().bytes_allocated() - before < 10 * MIB


@pytest.mark.parametrize("format", ["jsonl", "parquet"])
def test_the_warning_goes_by_unpacked_bytes(format: str, tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(scanning, "LARGE_CHUNK_BYTES", MIB)
    [told] = index_of(write_dense(tmp_path, format, 1), chunk_bytes=2**18).summary.warnings
    assert "a piece of 2 MiB" in told


def test_without_a_temporary_file_or_a_number(tmp_path: Path, monkeypatch: Any) -> None:
    data = opened(write_dense(tmp_path, "jsonl", 1))
    monkeypatch.setenv(UNPACKED_VARIABLE, "much")
    with pytest.raises(ConfigError, match=UNPACKED_VARIABLE):
        data[0]
    monkeypatch.setenv(UNPACKED_VARIABLE, "0")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "absent"))
    with pytest.warns(UserWarning, match="stay in memory.*TMPDIR"):
        assert len(data[127]["text"]) == 2**14
