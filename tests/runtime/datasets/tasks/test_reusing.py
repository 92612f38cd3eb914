"""A new version reads only what is new or changed, and is the same as if it had read all."""

from __future__ import annotations

import dataclasses
import gzip
import random
import shutil
import time
from collections import Counter
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.model.datasets.task_jobs import PLAN_SUFFIX, Order
from distroml.runtime.datasets.formats.interface import Scanned
from distroml.runtime.datasets.formats.lines import HEAD_BYTES
from distroml.runtime.datasets.index import encode, hash_of
from distroml.runtime.datasets.indexing import reusing
from distroml.runtime.datasets.indexing.build import build_index
from distroml.runtime.datasets.registry.results import Outcome
from distroml.runtime.datasets.stores.interface import DataStore, Listed, Range
from distroml.runtime.datasets.stores.local import LocalStore
from distroml.runtime.datasets.tasks import lots
from distroml.runtime.datasets.tasks.indexing import index
from tests.runtime.datasets.samples import FORMATS, write_dataset
from tests.runtime.datasets.tasks.ranks import Killed, Watched, left_in, run, version_of


class Tagged(LocalStore):
    """Has stamps as a bucket has them, and counts what is read."""

    def __init__(self, directory: Path, copy: str = "") -> None:
        super().__init__(directory)
        self.directory, self._copy = directory, copy
        self.reads: list[tuple[str, int]] = []

    def list(self) -> Iterator[Listed]:
        for file in super().list():
            contents = (self.directory / file.name).read_bytes()
            yield file._replace(stamp=self._copy + hash_of(contents).hex())

    def read(self, name: str, offset: int, length: int) -> Range:
        found = super().read(name, offset, length)
        self.reads.append((name, len(found.data)))
        return found

    def taken(self) -> Counter[str]:
        """Bytes by file, since the last call."""
        by_file = Counter[str]()
        while self.reads:
            by_file.update(dict([self.reads.pop()]))
        return by_file


class Versions:
    """Registrations, each of which builds on the last one that succeeded."""

    def __init__(self, directory: Path) -> None:
        self._jobs = (directory / f"job-{number}" for number in count())
        self.last: Outcome | None = None

    def add(self, *stores: DataStore, job: Path | None = None, **options: Any) -> Outcome:
        """With a rank for each store."""
        last, parsing = self.last, Parsing(chunk_bytes=256, **options)
        order = Order(kind="index", project="default", name="wiki", url=stores[0].url)
        if last and last.index:
            order = replace(order, previous=version_of(last.index, order.url))
        (job := job or next(self._jobs)).mkdir(exist_ok=True)
        self.nodes = [job / str(number) for number in range(len(stores))]
        scans = last.scans if last else b""
        self.last = run(
            order, self.nodes, lambda rank: index(rank, stores[rank.number], parsing, scans)
        )
        return self.last


@pytest.fixture
def versions(tmp_path: Path) -> Versions:
    return Versions(tmp_path)


@pytest.fixture
def store(tmp_path: Path) -> Tagged:
    return Tagged(write_dataset("jsonl", tmp_path / "data", samples=120, files=40))


def assert_as_if_all_were_read(outcome: Outcome, directory: Path, **options: Any) -> None:
    """Byte for byte, so with fields, findings, warnings and the longest samples."""
    expected = build_index(LocalStore(directory), Parsing(chunk_bytes=256, **options))
    assert outcome.index is not None
    assert outcome.index.summary == expected.summary
    assert encode(outcome.index) == encode(expected)


def damaged(data: bytes, rng: random.Random) -> bytes:
    at = rng.randrange(len(data) + 1)
    return rng.choice(
        [b"", data[:at], data[:at] + b"\xff" + data[at + 1 :], data + b"{\n" * 70, data[::-1]]
    )


@pytest.mark.integration
@pytest.mark.parametrize("format", FORMATS)
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2, 3))]
)
def test_after_any_changes_it_equals_a_full_read(
    format: str, seed: int, versions: Versions, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lots, "MIN_LOT_BYTES", 3 * lots.REQUEST_BYTES)
    rng = random.Random(f"{format} {seed}")
    supply = write_dataset(format, tmp_path / "supply", samples=48, files=12)
    contents = [path.read_bytes() for path in sorted(supply.rglob("*.*")) if path.suffix != ".json"]
    suffix = next(path.suffix for path in supply.rglob("*.*") if path.suffix != ".json")
    (data := tmp_path / "data").mkdir()
    options: dict[str, Any] = {"format": format, "on_error": "skip"}
    options |= {"dtype": "uint16", "context": 8} if format == "tokens" else {}
    store, registered, reused = Tagged(data), dict[Path, bytes](), 0

    def add() -> None:
        folder = data / rng.choice(
            ["day=1", "day=2", "day=03", "day=x"] if registered else ["day=2"]
        )
        folder.mkdir(exist_ok=True)
        pack = gzip.compress if rng.random() < 0.2 else bytes
        (folder / f"{rng.randrange(1000):03}{suffix}").write_bytes(pack(rng.choice(contents)))

    for _ in range(10):
        add()
    for _ in range(10):
        for path in rng.sample(sorted(data.rglob("*.*")), 2):
            match rng.choice(["add", "add", "replace", "damage", "damage", "remove", "rename"]):
                case "add":
                    add()
                case "replace":
                    path.write_bytes(rng.choice(contents))
                case "damage":
                    path.write_bytes(damaged(path.read_bytes(), rng))
                case "remove":
                    path.unlink()
                    add()
                case "rename":
                    path.rename(path.with_stem(f"r{path.stem}"))
        present = {path: path.read_bytes() for path in data.rglob("*.*")}
        try:
            outcome = versions.add(*[store] * rng.randint(1, 3), **options)
        except InvalidDataset:
            with pytest.raises(InvalidDataset):
                build_index(store, Parsing(chunk_bytes=256, **options))
            for path in present.keys() - dict(present.items() & registered.items()).keys():
                path.unlink()
            store.taken()
            continue
        assert_as_if_all_were_read(outcome, data, **options)
        read = {data / name for name in store.taken()}
        same = dict(present.items() & registered.items()).keys()
        if "labels or types differ" not in " ".join(outcome.notes):
            assert not read & same
        reused += len(same - read)
        registered = present
    assert reused >= 20


@pytest.mark.integration
@pytest.mark.parametrize("format", FORMATS)
def test_a_file_a_day_is_all_that_is_read(format: str, versions: Versions, tmp_path: Path) -> None:
    data = write_dataset(format, tmp_path / "data", samples=24, files=6)
    store = Tagged(data)
    late = max(path for path in data.rglob("*.*") if path.suffix != ".json")
    name, size_bytes = str(late.relative_to(data)), late.stat().st_size
    versions.add(store, exclude=(name,))
    store.taken()
    outcome = versions.add(store, store)
    assert_as_if_all_were_read(outcome, data)
    read = {one: size for one, size in store.taken().items() if not one.endswith(".json")}
    assert read.pop(name) == size_bytes
    assert len(read) == 1, "the head that tells the format"
    assert outcome.notes[0].startswith("Reused from wiki@1: ")
    assert outcome.notes[1] == f"Read 1 file ({size_bytes:,} bytes): 1 new."


def test_all_that_a_scan_tells_the_index_is_kept() -> None:
    only_while_scanning = {"unpacked_bytes", "sizes"}
    told = {one.name for one in dataclasses.fields(Scanned)} - only_while_scanning
    assert told == {"fields", *reusing._Scan.__struct_fields__}


def test_a_new_class_reads_only_the_images_that_it_renumbers(
    versions: Versions, tmp_path: Path
) -> None:
    store = Tagged(write_dataset("images", tmp_path / "data", samples=16, files=4))
    versions.add(store, exclude=("part-00002",))
    outcome = versions.add(store)
    assert_as_if_all_were_read(outcome, store.directory)
    assert outcome.notes[0].startswith("Reused from wiki@1: 8 files")
    assert "4 new, 4 whose format, labels or types differ from those in wiki@1" in outcome.notes[1]


def test_a_changed_description_of_tokens_reads_them_again(
    versions: Versions, tmp_path: Path
) -> None:
    store = Tagged(write_dataset("tokens", tmp_path / "data"))
    versions.add(store)
    (store.directory / "tokens.json").write_text('{"dtype": "uint16", "context": 2}')
    assert_as_if_all_were_read(versions.add(store), store.directory)


@pytest.mark.integration
def test_other_options_other_code_and_lost_scans_read_all_and_say_so(
    versions: Versions, store: Tagged, monkeypatch: pytest.MonkeyPatch
) -> None:
    def why() -> str:
        outcome = versions.add(store, on_error="skip")
        assert_as_if_all_were_read(outcome, store.directory, on_error="skip")
        (note,) = outcome.notes
        return note.partition("): ")[2]

    first = versions.add(store)
    assert why() == "40 that wiki@1 read with other options."
    monkeypatch.setattr(reusing, "_code_key", lambda: b"newer")
    assert why().startswith("40 that wiki@1 read with another version of DistroML")
    for scans in (b"", first.scans[:-1], b"\x91\xc4\x01x"):
        versions.last = Outcome(first.url, first.index, (), scans)
        assert why() == "40 of which no scan is available from wiki@1."


@pytest.mark.integration
def test_a_file_without_a_stamp_is_always_read(versions: Versions, store: Tagged) -> None:
    class Silent(Tagged):
        def list(self) -> Iterator[Listed]:
            return (file._replace(stamp="") for file in super().list())

    versions.add(Silent(store.directory))
    for one in (Silent(store.directory), store):
        assert versions.add(one).notes[0].endswith("): 40 that may have changed.")


def test_a_file_that_changes_between_listing_and_reading_is_read_again(
    versions: Versions, store: Tagged
) -> None:
    path = store.directory / "part-00007.jsonl"
    before = path.read_bytes()

    class Overtaken(Tagged):
        def list(self) -> Iterator[Listed]:
            yield from super().list()
            path.write_bytes(before.replace(b"21", b"12"))

    versions.add(Overtaken(store.directory))
    path.write_bytes(before.replace(b"21", b"99"))
    assert_as_if_all_were_read(versions.add(store), store.directory)


@pytest.mark.integration
def test_nodes_with_their_own_copies_agree_and_each_reads_a_file_once(
    versions: Versions, store: Tagged
) -> None:
    copies = [Tagged(store.directory, copy=name) for name in "ab"]
    versions.add(*copies)
    (plan,) = {
        path.read_bytes() for node in versions.nodes for path in node.rglob(f"*{PLAN_SUFFIX}")
    }
    assert {len(file) for file in msgspec.msgpack.decode(plan)["files"]} == {2}, "for older nodes"
    assert versions.add(*reversed(copies)).notes[0].endswith("): 40 changed.")
    for ranks in (copies, copies[:1], copies[1:]):
        (note,) = versions.add(*ranks).notes
        assert note.startswith("Reused from wiki@1: 40 files")


def test_a_killed_job_goes_on_reusing_and_keeps_all_scans(
    versions: Versions, store: Tagged, tmp_path: Path
) -> None:
    def settled() -> LocalStore:
        deadline_s, local = time.monotonic() + 30, LocalStore(store.directory)
        while not all(file.stamp for file in local.list()):
            assert time.monotonic() < deadline_s
            time.sleep(0.02)
        return local

    def dies(name: str) -> None:
        if name == "part-00020.jsonl":
            raise Killed

    versions.add(settled())
    for number in (3, 20):
        shutil.copy(
            store.directory / "part-00009.jsonl", store.directory / f"part-{number:05}.jsonl"
        )
    settled()
    with pytest.raises(Killed):
        versions.add(Watched(store.directory, dies), job=tmp_path / "job")
    assert any(name.endswith(".lot") for name in left_in(versions.nodes))
    read: list[str] = []
    outcome = versions.add(Watched(store.directory, read.append), job=tmp_path / "job")
    assert_as_if_all_were_read(outcome, store.directory)
    assert read == ["", "part-00020.jsonl"]
    assert outcome.notes[1].endswith("): 2 changed.")
    (note,) = versions.add(settled()).notes
    assert note.startswith("Reused from wiki@1: 40 files")
    assert note.endswith("same size, times and inode is taken to be unchanged; --reread reads all.")


@pytest.mark.integration
def test_new_files_are_compared_early_with_one_old_file(versions: Versions, tmp_path: Path) -> None:
    def write(names: str, header: str) -> None:
        for name in names:
            row = f"1,{name * 1000}\n"
            (data / f"{name}.csv").write_text(f"{header}\n" + row * (9 * HEAD_BYTES // len(row)))

    (data := tmp_path / "data").mkdir()
    store = Tagged(data)
    write("abcd", "id,text")
    versions.add(store)
    write("ef", "id,body")
    store.taken()
    with pytest.raises(InvalidDataset, match="body"):
        versions.add(
            store,
        )
    assert store.taken() == {"a.csv": 2 * HEAD_BYTES, "e.csv": HEAD_BYTES, "f.csv": HEAD_BYTES}
