"""What nodes of earlier versions stored opens whole: jobs, checkpoints, incidents, metrics, logs; and what ran goes on."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import pytest

from distroml.consensus.snapshot import decode_file
from distroml.consensus.state import decode_state, encode_state
from distroml.datasets import Parsing
from distroml.local_cluster import LocalCluster
from distroml.runtime.datasets.indexing.build import build_index
from distroml.runtime.datasets.stores.local import LocalStore
from tests.compat import dying_node
from tests.compat.memory import DATA, forgotten, machine, of_datasets, of_team, remembered
from tests.compat.store import ARCHIVES, SLOTS, Known, open_archive
from tests.consensus.live import until
from tests.warm.client import warm

pytestmark = pytest.mark.integration

WAIT_S = 90.0


@pytest.fixture(params=sorted(ARCHIVES.glob("*.tar.xz")), ids=lambda path: path.name[:7])
def archive(request: pytest.FixtureRequest) -> Path:
    path: Path = request.param
    return path


async def test_all_that_was_stored_is_there_and_what_ran_goes_on(
    archive: Path, tmp_path: Path
) -> None:
    known = open_archive(archive, tmp_path)
    exact = ["sample_digest", "step", "epoch", "checkpoint_step"]
    if known.machine == machine():
        exact.append("state_digest")
    cluster = LocalCluster(tmp_path, auth=bool(known.team), **warm(slots=SLOTS))
    async with cluster, cluster.client() as client:
        if known.team:
            assert forgotten(known.team, await of_team(client)) == []
        if known.datasets:
            assert forgotten(known.datasets, await of_datasets(client, tmp_path)) == []
        stored, found = _stored(known), await remembered(client, known.ended)
        assert forgotten(stored, found) == []
        for name, one in stored.items():  # people compare these as a whole
            assert found[name]["job"]["result"] == one["job"]["result"]
            assert found[name]["metrics"] == one["metrics"]
        for name, job_id in known.unfinished.items():
            job = await client.wait(job_id, WAIT_S)
            result, before = job["result"], known.results[name]
            assert result, job["reason"]
            assert {field: result[field] for field in exact} == {f: before[f] for f in exact}
            assert result["metrics"] == pytest.approx(before["metrics"], rel=1e-3)


def test_the_same_files_have_the_same_digest_and_so_the_same_order(
    archive: Path, tmp_path: Path
) -> None:
    """A loop that indexes a path by itself does so anew when it is resumed."""
    if not (datasets := open_archive(archive, tmp_path).datasets):
        pytest.skip("its version had no datasets")
    for kind, stored in datasets.items():
        index = build_index(LocalStore(tmp_path / DATA / kind), Parsing(chunk_bytes=256))
        assert index.digest == stored["digest"], kind


def test_nothing_in_a_snapshot_is_passed_over(archive: Path, tmp_path: Path) -> None:
    """The API does not tell all of the state; what is read and written again has the same bytes."""
    open_archive(archive, tmp_path)
    files = list(tmp_path.glob("*/raft/*.snap"))
    assert len(files) == len(SLOTS)
    for file in files:
        blob = decode_file(file.read_bytes(), str(file)).blob
        assert encode_state(decode_state(blob)) == blob


async def test_an_opening_that_is_interrupted_anywhere_loses_nothing(
    archive: Path, tmp_path: Path
) -> None:
    known = open_archive(archive, tmp_path)
    dying = LocalCluster(tmp_path, slots=0, module=dying_node.__name__).nodes["a"]
    dying.start()
    try:
        await until(lambda: not dying.running, "a node has died at each step", WAIT_S)
    finally:
        dying.kill()
    assert dying.exit_code == 0, dying.log_tail()
    assert int(dying.log_tail(1)) > 5
    async with (
        LocalCluster(tmp_path, slots=0, auth=bool(known.team)) as cluster,
        cluster.client("a") as client,
    ):
        assert forgotten(_stored(known), await remembered(client, known.ended)) == []


def _stored(known: Known) -> dict[str, Any]:
    """Without the empty remarks that the commit of one archive had in its answers."""
    found: dict[str, Any] = copy.deepcopy(known.remembered)
    for one in found.values():
        for answer in (one["job"]["result"] or {}, *one["metrics"]):
            for name in ("not_finite", "whole_from_step"):
                if name in answer and not answer[name]:
                    del answer[name]
    return found
