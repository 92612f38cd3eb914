"""The benchmark of datasets measures what it says. No peer has to be installed."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.data import computing, fetching, growth, large_index, probe, reading, samples
from bench.data.loaders import OURS
from bench.data.probe import Reading
from bench.data.samples import GROUP, TEXT_CHARACTERS, Corpus, groups_per_batch
from bench.data.workload import Scale
from bench.parts import Bench
from distroml.local_cluster import LocalCluster
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.index import CHUNK_ROW
from distroml.runtime.datasets.indexing.build import build_index
from distroml.runtime.datasets.stores.local import LocalStore
from tests.bench import patient_node
from tests.warm.client import warm

CORPUS = Corpus(files=4, samples_per_file=512)
SCALE = Scale(corpus=CORPUS, rounds=1, chunk_bytes=2**15, shrunk=100)


@pytest.fixture
def bench(tmp_path: Path) -> Bench[Scale]:
    (tmp_path / "part").mkdir()
    return Bench(scale=SCALE, directory=tmp_path / "part", say=print)


@pytest.mark.integration
@pytest.mark.parametrize("side", [*OURS, "DataLoader"])
def test_a_side_reads_each_sample_once_and_mixes_them(side: str, tmp_path: Path) -> None:
    samples.write(CORPUS, side if side in OURS else "jsonl", tmp_path / "files")
    found = probe.read(
        side, str(tmp_path / "files"), "", from_bucket=False, samples=CORPUS.samples, node=None
    )
    assert (found.samples, found.groups_per_batch) == (CORPUS.samples, CORPUS.samples / GROUP)


@pytest.mark.parametrize(
    ("batches", "texts"),
    [([[0, 1], [1, 3]], 4), ([[0, 1], [2]], 3), ([[0, 1], [2, 3]], 3), ([], 0)],
    ids=["twice", "lost", "without its text", "nothing"],
)
def test_a_side_that_gives_other_samples_is_not_measured(
    batches: list[list[int]], texts: int
) -> None:
    with pytest.raises(ValueError, match="a peer gave"):
        probe.check("a peer", batches, texts * TEXT_CHARACTERS, samples=4)


def test_samples_in_a_row_are_one_group() -> None:
    assert groups_per_batch([[0, 1, GROUP - 1], [0, GROUP, 5 * GROUP]]) == 2


def test_ours_is_held_against_the_fastest_peer_that_mixes_as_well() -> None:
    def run(per_s: float, groups: float) -> list[Reading]:
        return [Reading(wall_s=9.0, cpu_s=1000 / per_s, samples=1000, groups_per_batch=groups)]

    taken = dict.fromkeys([*OURS, reading.FROM_S3], run(100, 200)) | {
        "tar": run(50, 4),
        "litdata": run(500, 2),
        "HF mapped Arrow": run(125, 100),
        "WebDataset": run(40, 30),
        "DataLoader": run(80, 200),
    }
    jsonl, _, tar, own_reader, *each, from_s3 = reading.epoch_rows(taken, "")
    assert (jsonl.peer_name, jsonl.ratio, jsonl.aim_met) == (
        "HF mapped Arrow (100 groups)",
        0.8,
        False,
    )
    assert tar.peer_name == "litdata (2 groups)"
    assert [row.peer for row in each] == [500, 125, 40, 80]
    assert (own_reader.ratio, own_reader.aim_met) == (1.25, True)
    assert (from_s3.peer_name, from_s3.ratio) == ("not measured", None)


async def test_a_lost_host_moves_only_what_it_had(bench: Bench[Scale]) -> None:
    _, spread, files, shards = await computing.placement(bench)
    assert (spread.ours, files.ours, shards.ours) == (1, 100, 1)
    assert shards.peer is not None
    assert shards.peer > computing.HOSTS / 2


@pytest.mark.parametrize("way", growth.WAYS)
def test_each_way_to_grow_gives_a_dataset(way: str, tmp_path: Path) -> None:
    growth.WAYS[way].write(2, tmp_path / "files")
    assert build_index(LocalStore(tmp_path / "files"), Parsing()).extent.samples >= 2


@pytest.mark.slow
async def test_growth_is_measured_at_two_sizes(
    bench: Bench[Scale], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(growth, "WAYS", {"files": growth.WAYS["files"]})
    rows = await growth.measure(bench)
    assert [(row.quantity, row.peer_name) for row in rows] == [
        (f"100 files: {what} to {work}", "10")
        for work in ("register", "read")
        for what in ("CPU time", "memory")
    ]
    assert all(row.ratio for row in rows)


@pytest.mark.slow
async def test_a_rank_holds_less_than_the_table_of_a_large_index(
    bench: Bench[Scale], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large_index, "CHUNKS", 4 * 10**6 * SCALE.shrunk)
    monkeypatch.setattr(large_index, "FILES", [1000 * SCALE.shrunk])
    memory, _ = await large_index.measure(bench)
    assert 0 < memory.ours < 4 * 10**6 * CHUNK_ROW.itemsize / 2**20


@pytest.mark.slow
async def test_each_hosts_bytes_are_counted_by_epoch(
    bench: Bench[Scale], monkeypatch: pytest.MonkeyPatch
) -> None:
    options = warm(module=patient_node.__name__, environ=fetching.ENVIRON)
    monkeypatch.setattr(fetching, "ENVIRON", options.pop("environ"))
    monkeypatch.setattr(
        fetching, "LocalCluster", lambda at, **rest: LocalCluster(at, **rest, **options)
    )
    first, second, after_loss = await fetching.measure(bench)
    # Not the aims: a share has about twenty chunks here, and neighbours need some of the same.
    assert 1 <= first.ours < 1.5
    assert second.ours == 0
    assert 0.5 < after_loss.ours < 1.5
