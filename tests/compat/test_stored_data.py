"""What nodes of earlier versions stored opens whole: jobs, checkpoints, incidents, metrics, logs; and what ran goes on."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import pytest

from distroml.client import AsyncClient
from distroml.consensus.raft.snapshot import decode_file
from distroml.consensus.state import decode_state, encode_state
from distroml.local_cluster import LocalCluster
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.indexing.build import build_index
from distroml.runtime.datasets.stores.local import LocalStore
from tests.compat import dying_node
from tests.compat.memory import (
    DATA,
    forgotten,
    of_datasets,
    of_derived,
    of_level_13,
    of_level_14,
    of_team,
    remembered,
)
from tests.compat.references import state_digests
from tests.compat.store import SLOTS, Known, archives, commit_of, open_archive
from tests.consensus.live import until
from tests.warm.client import warm

pytestmark = pytest.mark.integration

WAIT_S = 90.0
ARCHIVES = archives()
EXACT = ("sample_digest", "step", "epoch", "checkpoint_step")
"""Of a result, on every processor."""


@pytest.fixture(scope="module")
def opened(tmp_path_factory: pytest.TempPathFactory) -> dict[Path, Known]:
    """Each archive by its folder, for tests that only read."""
    folders = {archive: tmp_path_factory.mktemp(commit_of(archive)) for archive in ARCHIVES}
    return {folder: open_archive(archive, folder) for archive, folder in folders.items()}


@pytest.mark.parametrize(
    ("archive", "interrupted"),
    [
        pytest.param(ARCHIVES[-1], False, id="newest"),
        *(pytest.param(one, True, id=commit_of(one), marks=pytest.mark.slow) for one in ARCHIVES),
    ],
)
async def test_all_that_was_stored_is_there_and_what_ran_goes_on(
    archive: Path, interrupted: bool, tmp_path: Path
) -> None:
    """Node b opens its data undisturbed; node a may have died at each step of that before."""
    known = open_archive(archive, tmp_path)
    if interrupted:
        await _die_at_each_step_of_opening("a", tmp_path)
    cluster = LocalCluster(tmp_path, auth=bool(known.team), **warm(slots=SLOTS))
    digests = {}
    async with cluster, cluster.client() as client:
        for node in ("a", "b") if interrupted else ("b",):
            async with cluster.client(node) as of_node:
                await _check_memory(of_node, known, tmp_path)
        for name, job_id in known.unfinished.items():
            job = await client.wait(job_id, WAIT_S)
            result, before = job["result"], known.results[name]
            assert result, job["reason"]
            assert {field: result[field] for field in EXACT} == {f: before[f] for f in EXACT}
            assert result["metrics"] == pytest.approx(before["metrics"], rel=1e-3)
            digests[name] = result["state_digest"]
    assert digests == await state_digests(archive)


def test_the_same_files_have_the_same_digest_and_so_the_same_order(
    opened: dict[Path, Known],
) -> None:
    """A loop that indexes a path by itself does so anew when it is resumed."""
    stored = {
        folder / DATA / kind: dataset["digest"]
        for folder, known in opened.items()
        for kind, dataset in known.datasets.items()
    }
    assert stored
    parsing = Parsing(chunk_bytes=256)
    assert {place: build_index(LocalStore(place), parsing).digest for place in stored} == stored


def test_nothing_in_a_snapshot_is_passed_over(opened: dict[Path, Known]) -> None:
    """The API does not tell all of the state; what is read and written again has the same bytes."""
    for folder in opened:
        files = list(folder.glob("*/raft/*.snap"))
        assert len(files) == len(SLOTS), folder
        for file in files:
            blob = decode_file(file.read_bytes(), str(file)).blob
            assert encode_state(decode_state(blob)) == blob, file
            assert encode_state(decode_state(blob, iter), iter) == blob, file


async def _die_at_each_step_of_opening(node: str, folder: Path) -> None:
    dying = LocalCluster(folder, slots=0, module=dying_node.__name__).nodes[node]
    dying.start()
    try:
        await until(lambda: not dying.running, "a node has died at each step", WAIT_S)
    finally:
        dying.kill()
    assert dying.exit_code == 0, dying.log_tail()
    assert int(dying.log_tail(1)) > 5


async def _check_memory(client: AsyncClient, known: Known, folder: Path) -> None:
    if known.team:
        assert forgotten(known.team, await of_team(client)) == []
    if known.datasets:
        assert forgotten(known.datasets, await of_datasets(client, folder)) == []
        assert await of_derived(client, folder) == known.derived
    if known.level_13:
        assert forgotten(known.level_13, await of_level_13(client, known.ended)) == []
    if known.level_14:
        assert forgotten(known.level_14, await of_level_14(client, known.ended)) == []
    stored, found = _stored(known), await remembered(client, known.ended)
    assert forgotten(stored, found) == []
    for name, one in stored.items():  # people compare these as a whole
        assert found[name]["job"]["result"] == one["job"]["result"]
        assert found[name]["metrics"] == one["metrics"]


def _stored(known: Known) -> dict[str, Any]:
    """Without the empty remarks that the commit of one archive had in its answers, or the outdated count of another."""
    found: dict[str, Any] = copy.deepcopy(known.remembered)
    for one in found.values():
        for series in one["metrics"]:
            if series["name"] == "skipped_steps":
                one["job"]["metrics"]["skipped_steps"] = series["values"][-1]
        for answer in (one["job"]["result"] or {}, *one["metrics"]):
            for name in ("not_finite", "whole_from_step"):
                if name in answer and not answer[name]:
                    del answer[name]
    return found
