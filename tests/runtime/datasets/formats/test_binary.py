"""What holds for all formats that are not lines."""

from __future__ import annotations

import gzip
import pickle
import random
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from torch.utils.data import default_collate

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.formats.decoding import rows_of
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.local import LocalStore
from tests.runtime.datasets.indexed import index_of, samples_of
from tests.runtime.datasets.samples import number_of, write_dataset

OF_MANY = ("parquet", "arrow", "webdataset", "mds", "tokens")
"""A file has many samples."""
BINARY = (*OF_MANY, "images")
MUTATIONS = 40


def data_files(directory: Path) -> list[Path]:
    return sorted(path for path in directory.rglob("*.*") if path.suffix != ".json")


def numbers_in(directory: Path, **parsing: object) -> list[int]:
    return [number_of(sample) for sample in samples_of(directory, **parsing)]


@pytest.mark.integration
@pytest.mark.parametrize("format", BINARY)
def test_each_sample_once_however_the_files_are_cut(format: str, tmp_path: Path) -> None:
    write_dataset(format, tmp_path, samples=100, files=2)
    small, large = index_of(tmp_path, chunk_bytes=256), index_of(tmp_path)
    assert (small.summary.format, small.summary.warnings) == (format, ())
    assert small.extent.chunks > 2
    assert large.extent.chunks == large.extent.files
    for index in (small, large):
        assert [number_of(one) for one in samples_of(tmp_path, index)] == list(range(100))


@pytest.mark.parametrize("format", BINARY)
def test_samples_collate_and_are_the_callers_to_change(format: str, tmp_path: Path) -> None:
    index = index_of(write_dataset(format, tmp_path, samples=4, files=1))
    assert {len(values) for values in default_collate(samples_of(tmp_path)).values()} == {4}
    supply, shared = DirectSupply(LocalStore(tmp_path)), index.shared_span(0)
    rows = rows_of(index, 0, supply.fetch(index.span(0)), supply.fetch(shared) if shared else b"")
    changed = rows[0]
    [name] = [name for name, value in changed.items() if isinstance(value, np.ndarray)]
    changed[name] += 1
    assert (rows[0][name] + 1 == changed[name]).all()
    assert set(changed) == {field.name for field in index.summary.fields}


@pytest.mark.parametrize("format", ["parquet", "arrow", "webdataset", "tokens"])
def test_files_that_are_compressed_as_a_whole(format: str, tmp_path: Path) -> None:
    for path in data_files(write_dataset(format, tmp_path)):
        Path(f"{path}.gz").write_bytes(gzip.compress(path.read_bytes()))
        path.unlink()
    assert numbers_in(tmp_path, chunk_bytes=256) == list(range(64))


@pytest.mark.parametrize("format", ["parquet", "arrow", "webdataset", "images"])
def test_a_wrong_extension(format: str, tmp_path: Path) -> None:
    for path in data_files(write_dataset(format, tmp_path)):
        path.rename(path.with_suffix(".csv"))
    assert numbers_in(tmp_path) == list(range(64))


@pytest.mark.parametrize("format", OF_MANY)
def test_a_file_that_is_cut_off_is_named_or_left_out(format: str, tmp_path: Path) -> None:
    path = data_files(write_dataset(format, tmp_path))[1]
    path.write_bytes(path.read_bytes()[: path.stat().st_size // 4 * 2 + 1])
    with pytest.raises(InvalidDataset, match=f"{path.name}.*(cut off|no whole number).*--on-error"):
        index_of(tmp_path)
    index = index_of(tmp_path, on_error="skip")
    assert [finding.file for finding in index.summary.findings] == [path.name]
    assert numbers_in(tmp_path, on_error="skip") == [*range(16), *range(32, 64)]


@pytest.mark.parametrize("format", OF_MANY)
def test_an_empty_file_is_told(format: str, tmp_path: Path) -> None:
    path = data_files(write_dataset(format, tmp_path))[0]
    path.write_bytes(b"")
    assert path.name in " ".join(index_of(tmp_path).summary.warnings)
    assert numbers_in(tmp_path) == list(range(16, 64))


@pytest.mark.parametrize("format", BINARY)
def test_splits_are_mixed_only_when_each_is_named(format: str, tmp_path: Path) -> None:
    write_dataset(format, tmp_path / "test", samples=8)
    write_dataset(format, tmp_path / "train", samples=8, first=8)
    with pytest.raises(InvalidDataset, match=r"splits \(train, test\).* --include 'train/'"):
        index_of(tmp_path)
    assert numbers_in(tmp_path, include=("train/",)) == list(range(8, 16))
    assert numbers_in(tmp_path, include=("train/", "test/")) == list(range(16))


@pytest.mark.integration
@pytest.mark.parametrize("format", BINARY)
def test_damage_is_refused_at_registration_or_does_no_harm_later(
    format: str, tmp_path: Path
) -> None:
    path = data_files(write_dataset(format, tmp_path, 1 if format == "images" else 10, 1))[0]
    whole, draw, refused = path.read_bytes(), random.Random(format), 0
    used = [at for at, byte in enumerate(whole) if byte]
    for _ in range(MUTATIONS):
        damaged = bytearray(whole)
        damaged[draw.choice(used) + 1 - len(whole) - draw.randrange(2)] = draw.randrange(256)
        path.write_bytes(damaged)
        try:
            index = index_of(tmp_path, format=format, chunk_bytes=256)
        except InvalidDataset:
            refused += 1
        else:
            assert len(samples_of(tmp_path, index)) == index.extent.samples
    assert refused


@pytest.mark.integration
@pytest.mark.skipif(sys.platform != "linux", reason="counts threads in /proc")
def test_reading_starts_no_threads_that_a_fork_would_lose(tmp_path: Path) -> None:
    folders = [write_dataset(format, tmp_path / format) for format in ("parquet", "arrow")]
    program = (
        "import os, pickle, sys, pyarrow.parquet\n"
        "from tests.runtime.datasets.indexed import samples_of\n"
        "before = set(os.listdir('/proc/self/task'))\n"
        "print([len(samples_of(*one)) for one in pickle.load(sys.stdin.buffer)])\n"
        "print(set(os.listdir('/proc/self/task')) - before)"
    )
    given = pickle.dumps([(folder, index_of(folder)) for folder in folders])
    root = Path(__file__).parents[4]
    said = subprocess.check_output([sys.executable, "-c", program], input=given, cwd=root)
    assert said.split() == [b"[64,", b"64]", b"set()"]
