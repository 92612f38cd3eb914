"""Scans of stores that fail, the merge of their parts, and bytes that are no index."""

from __future__ import annotations

import gzip
import random
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
import zstandard

from distroml.errors import DataAway, DatasetChanged, InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets import index as indexes
from distroml.runtime.datasets.formats.decoding import rows_of
from distroml.runtime.datasets.indexing import scanning, streams
from distroml.runtime.datasets.indexing.build import build_index
from distroml.runtime.datasets.indexing.merging import merge
from distroml.runtime.datasets.indexing.parts import decode_part, encode_part
from distroml.runtime.datasets.indexing.planning import Plan, plan
from distroml.runtime.datasets.indexing.scanning import scan
from distroml.runtime.datasets.stores import retrying
from distroml.runtime.datasets.stores.interface import Range
from distroml.runtime.datasets.stores.local import LocalStore
from tests.runtime.datasets.indexed import index_of
from tests.runtime.datasets.samples import write_dataset
from tests.runtime.datasets.written import Files, numbered, read, write

WAIT_LIMIT_S = 30

# --- stores ---------------------------------------------------------------------------------------------------


class Watched(LocalStore):
    """Calls ``before`` with the file and the offset of each request."""

    def __init__(self, directory: Path, before: Callable[[str, int], object]) -> None:
        super().__init__(directory)
        self._before = before

    def read(self, name: str, offset: int, length: int) -> Range:
        self._before(name, offset)
        return super().read(name, offset, length)


@pytest.fixture
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "BLOCK_BYTES", 2**16)
    monkeypatch.setattr(retrying, "FIRST_PAUSE_S", 0.0001)


@pytest.mark.usefixtures("small_blocks")
class TestStores:
    def test_each_byte_is_fetched_once(self, tmp_path: Path) -> None:
        write(tmp_path, {"a.jsonl": (data := numbered(0, 50_000))})
        offsets: list[int] = []
        build_index(
            Watched(tmp_path, lambda _, offset: offsets.append(offset)), Parsing(format="jsonl")
        )
        assert sorted(offsets) == list(range(0, len(data), 2**16))

    def test_a_store_that_is_away_costs_only_time(self, tmp_path: Path) -> None:
        write(tmp_path, {"a.jsonl": numbered(0, 20_000), "b.jsonl": numbered(0)})
        asked: list[tuple[str, int]] = []

        def fail_twice(*request: Any) -> None:
            asked.append(request)
            if asked.count(request) <= 2:
                raise DataAway("It is away.")

        index = build_index(Watched(tmp_path, fail_twice), Parsing(on_error="skip"))
        assert index.digest == index_of(tmp_path).digest

    @pytest.mark.parametrize("format", ["jsonl", "parquet", "images"])
    @pytest.mark.parametrize(
        "error", [DataAway("It is away."), InvalidDataset("Access is denied.")]
    )
    def test_what_is_the_stores_fault_leaves_out_no_file(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, format: str, error: Exception
    ) -> None:
        monkeypatch.setattr(streams, "AWAY_LIMIT_S", 0.0)
        write_dataset(format, tmp_path, samples=4, files=2)

        def fail(*_: Any) -> None:
            raise error

        with pytest.raises(type(error), match=str(error)):
            build_index(Watched(tmp_path, fail), Parsing(format=format, on_error="skip"))

    def test_a_file_that_grows_meanwhile_is_named(self, tmp_path: Path) -> None:
        write(tmp_path, {"a.jsonl": numbered(0, 50_000)})

        def append(name: str, offset: int) -> None:
            if offset > 2**18:
                with (tmp_path / name).open("ab") as file:
                    file.write(numbered(0))

        with pytest.raises(DatasetChanged, match=r"a\.jsonl changed while it was registered"):
            build_index(Watched(tmp_path, append), Parsing(on_error="skip"))

    def test_many_small_files_are_fetched_at_once(self, tmp_path: Path) -> None:
        write(tmp_path, {f"{number:02}.jsonl": numbered(number) for number in range(16)})
        together = threading.Barrier(16, timeout=WAIT_LIMIT_S)
        store, parsing, told = (
            Watched(tmp_path, lambda *_: together.wait()),
            Parsing(format="jsonl"),
            [],
        )
        planned = plan(store, parsing)
        scan(store, planned, planned.files, parsing, lambda *done: told.append(done))
        assert told[-1] == (16, sum(file.size_bytes for file in planned.files))

    def test_a_scan_that_waits_for_its_store_can_be_ended(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(scanning, "PROGRESS_INTERVAL_S", 0.001)

        def fail(*_: Any) -> None:
            raise DataAway("It is away.")

        def cancel(*_: Any) -> None:
            raise InterruptedError

        store, parsing = (
            Watched(write(tmp_path, {"a.jsonl": numbered(0)}), fail),
            Parsing(format="jsonl"),
        )
        planned = plan(store, parsing)
        with pytest.raises(InterruptedError):
            scan(store, planned, planned.files, parsing, cancel)


# --- merging --------------------------------------------------------------------------------------------------


@pytest.mark.integration
def test_the_index_is_the_same_however_the_files_are_shared_out(tmp_path: Path) -> None:
    encodings = ["utf-8", "utf-16", "latin-1", "latin-1", "latin-1"]
    for number in range(45):
        rows = "".join(
            f"é{'x' * (row % 7)};{number}{',5' * (number % 2)}\nbroken\n" for row in range(number)
        )
        data = f"text;n\n{rows}".encode(encodings[number % 5])
        write(tmp_path, {f"{number}.csv": gzip.compress(data) if number % 4 == 0 else data})
    store, parsing = LocalStore(tmp_path), Parsing(on_error="skip", delimiter=";", chunk_bytes=256)
    whole = build_index(store, parsing)
    assert whole.summary.skipped == sum(range(45))
    assert whole.summary.warnings[-1].startswith("There are ")
    planned = msgspec.msgpack.decode(msgspec.msgpack.encode(plan(store, parsing)), type=Plan)
    for hosts in (2, 7, 50):
        files = random.Random(hosts).sample(planned.files, len(planned.files))
        parts = [
            encode_part(scan(store, planned, files[host::hosts], parsing)) for host in range(hosts)
        ]
        assert indexes.encode(merge(planned, map(decode_part, parts))) == indexes.encode(whole)


def test_the_digest_is_of_contents_and_parsing_and_not_of_messages() -> None:
    files: Files = {"a.jsonl": numbered(0, 50) + b"broken\n"}
    index = read(files, on_error="skip").index
    summary = msgspec.structs.replace(
        index.summary, findings=(indexes.Finding("a.jsonl", 51, "other words"),), warnings=("more",)
    )
    assert replace(index, summary=summary).digest == index.digest
    assert read(files, on_error="skip", format="jsonl").index.digest == index.digest
    assert read(files, on_error="skip", chunk_bytes=256).index.digest != index.digest
    assert (
        read({"a.jsonl": numbered(1, 50)}).index.digest
        != read({"a.jsonl": numbered(0, 50)}).index.digest
    )


def test_parts_must_have_each_file_once(tmp_path: Path) -> None:
    store, parsing = (
        LocalStore(write(tmp_path, {"a.jsonl": numbered(0), "b.jsonl": numbered(1)})),
        Parsing(),
    )
    planned = plan(store, parsing)
    first, second = (scan(store, planned, [file], parsing) for file in planned.files)
    for parts in ([first], [first, second, second]):
        with pytest.raises(InvalidDataset, match=r"Not scanned once each.*b\.jsonl"):
            merge(planned, parts)
    with pytest.raises(InvalidDataset, match="none of the dataset's files"):
        merge(msgspec.structs.replace(planned, files=planned.files[:1]), [first, second])


# --- bytes that are no index ----------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def sound() -> indexes.Index:
    return read({"a.jsonl": numbered(0, 50), "b.jsonl": numbered(0)}, chunk_bytes=256).index


@pytest.mark.parametrize("name", ["../a", "/a", "a/../../b", "a//b", "", "a\0", "b.jsonl", "c"])
def test_an_index_with_a_bad_name_is_refused(sound: indexes.Index, name: str) -> None:
    with pytest.raises(InvalidDataset, match="not the index of a dataset"):
        indexes.decode(indexes.encode(replace(sound, names=[name, "b.jsonl"])))


@pytest.mark.parametrize(
    ("table", "column", "value"),
    [
        ("chunks", "file", 2),
        ("chunks", "file", 1),
        ("chunks", "offset", -1),
        ("chunks", "length", 2**63 - 1),
        ("chunks", "rows", 0),
        ("chunks", "rows", 2**63 - 1),
        ("files", "note", 1),
        ("files", "shared_length", 10**6),
    ],
)
def test_an_index_whose_columns_disagree_is_refused(
    sound: indexes.Index, table: str, column: str, value: int
) -> None:
    rows = getattr(sound, table).copy()
    rows[column][0] = value
    with pytest.raises(InvalidDataset, match="not the index of a dataset"):
        indexes.decode(indexes.encode(replace(sound, **{table: rows})))


def test_an_index_of_a_later_version_says_so() -> None:
    later = zstandard.compress(msgspec.msgpack.encode({"format": 3, "summary": "otherwise"}))
    for decode in (indexes.decode, decode_part):
        with pytest.raises(InvalidDataset, match=r"its format is 3.*upgrade"):
            decode(later)


def test_notes_that_do_not_fit_are_refused_when_a_chunk_is_read(sound: indexes.Index) -> None:
    with pytest.raises(InvalidDataset, match=r"b\.jsonl cannot be read as its index says"):
        rows_of(replace(sound, notes=[{"encoding": "hex"}]), len(sound.chunks) - 1, numbered(0))
