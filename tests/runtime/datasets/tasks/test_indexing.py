"""Indexing and verifying on any number of ranks, from the ranks' work to the outcome."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from distroml.errors import DataAway, DatasetChanged, InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.model.datasets.task_jobs import LOT_SUFFIX, Order, verification
from distroml.runtime.datasets.indexing.build import build_index
from distroml.runtime.datasets.registry.results import Outcome, outcome_from
from distroml.runtime.datasets.stores.local import LocalStore
from distroml.runtime.datasets.tasks.indexing import index
from distroml.runtime.datasets.tasks.prefetch import RetryingStore
from distroml.runtime.datasets.tasks.verifying import verify
from tests.runtime.datasets.samples import FORMATS, write_dataset
from tests.runtime.datasets.tasks.ranks import Killed, Watched, left_in, run, version_of

PARSING = Parsing(chunk_bytes=256)
ORDER = Order(kind="index", project="default", name="wiki", url="file:///data", parsing=PARSING)


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """Enough files for four lots."""
    return write_dataset("jsonl", tmp_path / "data", samples=240, files=60)


def nodes_in(directory: Path, count: int) -> list[Path]:
    return [directory / f"node-{number}" for number in range(count)]


def verified(data: Path, nodes: list[Path], change: Callable[[], object] = lambda: None) -> Outcome:
    store = LocalStore(data)
    registered = build_index(store, PARSING)
    change()
    order = verification(version_of(registered, store.url))
    return run(order, nodes, lambda rank: verify(rank, store, registered))


@pytest.mark.integration
@pytest.mark.parametrize("format", FORMATS)
def test_three_ranks_make_the_index_of_one_and_verify_it(format: str, tmp_path: Path) -> None:
    data = write_dataset(format, tmp_path / "data", samples=80, files=40)
    store = LocalStore(data)
    outcome = run(ORDER, nodes_in(tmp_path, 3), lambda rank: index(rank, store, PARSING))
    assert outcome.index is not None
    assert outcome.index.digest == build_index(store, PARSING).digest
    assert len(left_in(nodes_in(tmp_path, 3))) > 3

    (note,) = verified(data, [tmp_path / "a", tmp_path / "b"]).notes
    assert note == f"wiki@1: {len(outcome.index.names)} files verified; nothing has changed."


def test_a_restart_on_other_ranks_reads_only_what_is_left_of_the_first_listing(
    data: Path, tmp_path: Path
) -> None:
    expected, node = build_index(LocalStore(data), PARSING).digest, tmp_path / "node"

    def dies(name: str) -> None:
        if name == "part-00040.jsonl":
            raise Killed

    with pytest.raises(Killed):
        run(ORDER, [node], lambda rank: index(rank, Watched(data, dies), PARSING))
    (data / "late.jsonl").write_text("{}\n")
    read: list[str] = []
    outcome = run(ORDER, [node] * 3, lambda rank: index(rank, Watched(data, read.append), PARSING))
    assert outcome.index is not None
    assert outcome.index.digest == expected
    assert "part-00030.jsonl" < min(filter(None, read)) <= "part-00040.jsonl"


def test_a_store_that_is_away_costs_only_time(data: Path, tmp_path: Path) -> None:
    failures = {"": 1, "part-00007.jsonl": 2}

    def fails(name: str) -> None:
        if failures.get(name):
            failures[name] -= 1
            raise DataAway("503")

    store = RetryingStore(Watched(data, fails))
    outcome = run(ORDER, [tmp_path / "node"], lambda rank: index(rank, store, PARSING))
    assert outcome.index is not None
    assert (outcome.index.extent.samples, sum(failures.values())) == (240, 0)


def test_ranks_that_see_different_files_register_nothing(data: Path, tmp_path: Path) -> None:
    other = write_dataset("jsonl", tmp_path / "other", samples=240, files=60)
    (other / "part-00003.jsonl").unlink()
    stores = [LocalStore(data), LocalStore(other)]
    with pytest.raises(
        InvalidDataset, match=r"same files .* differ in part-00003.jsonl\. All nodes"
    ):
        run(ORDER, nodes_in(tmp_path, 2), lambda rank: index(rank, stores[rank.number], PARSING))


def test_a_lot_that_is_missing_or_damaged_registers_nothing(data: Path, tmp_path: Path) -> None:
    run(ORDER, [tmp_path / "node"], lambda rank: index(rank, LocalStore(data), PARSING))
    files = left_in([tmp_path / "node"])
    for name in [one for one in files if one.endswith(LOT_SUFFIX)]:
        with pytest.raises(InvalidDataset, match="without the results of all"):
            outcome_from(ORDER, {one: files[one] for one in files if one != name})
        with pytest.raises(InvalidDataset, match="cannot be read"):
            outcome_from(ORDER, files | {name: files[name][:-1]})
    with pytest.raises(InvalidDataset, match="have 240 samples, and total_samples says 241"):
        outcome_from(replace(ORDER, total_samples=241), files)


def test_verify_names_what_is_replaced_missing_and_new(data: Path, tmp_path: Path) -> None:
    def change() -> None:
        same_size = data / "part-00001.jsonl"
        same_size.write_bytes(same_size.read_bytes()[:-3] + b"x}\n")
        with (data / "part-00050.jsonl").open("a") as longer:
            longer.write("{}\n")
        (data / "part-00030.jsonl").rename(data / "moved.jsonl")
        (data / "README.md").write_text("no data")

    with pytest.raises(DatasetChanged) as refusal:
        verified(data, nodes_in(tmp_path, 3), change)
    told = refusal.value.detail
    assert "Replaced: part-00001.jsonl, part-00050.jsonl. Missing: part-00030.jsonl." in told
    assert told.endswith("Not in this version (new, or not chosen): moved.jsonl.")


def test_a_new_file_does_not_fail_verify(data: Path, tmp_path: Path) -> None:
    outcome = verified(data, [tmp_path / "node"], lambda: (data / "late.jsonl").write_text("{}\n"))
    assert outcome.notes[1].endswith(": late.jsonl.")
