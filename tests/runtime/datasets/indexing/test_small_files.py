"""Many small files are scanned several at a time, with the same outcome as one by one."""

from __future__ import annotations

import gzip
from pathlib import Path

import pytest

from distroml.errors import DatasetChanged, InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.indexing import scanning
from distroml.runtime.datasets.indexing.build import build_index
from distroml.runtime.datasets.indexing.planning import plan
from distroml.runtime.datasets.stores.local import LocalStore

FILES = 300


@pytest.fixture
def store(tmp_path: Path) -> LocalStore:
    """With an empty, a compressed and a large file among the small ones."""
    for number in range(FILES):
        data = b'{"n": %d}\n' % number * {40: 0, 90: 10_000}.get(number, 3)
        (tmp_path / f"{number:03}.jsonl").write_bytes(gzip.compress(data) if number == 7 else data)
    return LocalStore(tmp_path)


@pytest.mark.integration
def test_the_index_is_that_of_files_which_go_alone(
    store: LocalStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "121.jsonl").write_bytes(gzip.compress(b'{"n": 1}\n')[:-9])
    together = build_index(store, Parsing(on_error="skip"))
    monkeypatch.setattr(scanning, "MAX_RUN_FILES", 1)
    alone = build_index(store, Parsing(on_error="skip"))
    assert (together.digest, together.summary) == (alone.digest, alone.summary)
    assert together.summary.skipped == 1


def test_progress_is_told_for_several_at_a_time_and_reaches_the_end(store: LocalStore) -> None:
    planned, told = plan(store, Parsing()), []
    scanning.scan(store, planned, planned.files, Parsing(), lambda *done: told.append(done))
    assert len(set(told)) < FILES / 2
    assert told[-1] == (FILES, sum(file.size_bytes for file in planned.files))


def test_the_first_broken_file_is_named(store: LocalStore, tmp_path: Path) -> None:
    for name in ("202.jsonl", "203.jsonl"):
        (tmp_path / name).write_bytes(b'{"n": 1}\n{"n"\n')
    with pytest.raises(InvalidDataset, match=r"202\.jsonl"):
        build_index(store, Parsing())


def test_file_changed_during_a_scan_is_an_error_even_with_skip(
    store: LocalStore, tmp_path: Path
) -> None:
    parsing = Parsing(on_error="skip")
    planned = plan(store, parsing)
    (tmp_path / "202.jsonl").write_bytes(b'{"n": 1}\n')
    with pytest.raises(DatasetChanged, match=r"202\.jsonl"):
        scanning.scan(store, planned, planned.files, parsing)
