"""What nodes of earlier versions stored opens whole: jobs, checkpoints, incidents, metrics, logs; and what ran goes on."""

from __future__ import annotations

import asyncio
import copy
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest

from distroml.client import AsyncClient
from distroml.consensus.raft.snapshot import decode_file
from distroml.consensus.state import decode_state, encode_state
from distroml.local_cluster import LocalCluster
from distroml.model import levels
from distroml.model.commands.backups import RecordBackup
from distroml.model.datasets.dataset import Parsing
from distroml.node.disaster_recovery.save_records import OwnerRecord, SaveRecord
from distroml.runtime.datasets.indexing.build import build_index
from distroml.runtime.datasets.registry import paths
from distroml.runtime.datasets.stores.local import LocalStore
from distroml.runtime.integrations.postgres.outbox import Losses, Outbox
from distroml.runtime.storage.blobs.local.directory import BlobDirectory
from tests.compat import dying_node
from tests.compat.archives import (
    BACKUP,
    LOCAL,
    SHARED_STORE,
    SLOTS,
    WITH_ALL_FORMATS,
    Known,
    archive_of,
    archives,
    commit_of,
    local_files,
    open_archive,
    read_local_files,
)
from tests.compat.keyed_requests import recognized
from tests.compat.memory import (
    DATA,
    drop_assumed_echoes,
    files_of,
    forgotten,
    of_datasets,
    of_derived,
    of_housekeeping,
    of_level_13,
    of_level_14,
    of_loose_files,
    of_team,
    remembered,
)
from tests.compat.references import state_digests
from tests.compat.releases import RELEASED, RELEASES
from tests.compat.versions import ROOT, need_package
from tests.compat.workload import FRAMEWORKS, FRAMEWORKS_LEVEL, QUANTIZED
from tests.consensus.live import until
from tests.runtime.training.frameworks.extras import TIMEOUT_S, with_extras
from tests.warm.client import warm

pytestmark = pytest.mark.integration

WAIT_S = 90.0
ARCHIVES = archives()
EXACT = ("sample_digest", "step", "epoch", "checkpoint_step")
"""The fields of a job's result that are the same on every processor."""
SHARDED_RUNS = ("elastic-zero", "elastic-topk")


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(list(map(archive_of, RELEASED)), id="released"),
        pytest.param(
            [one for one in ARCHIVES if commit_of(one) not in RELEASED],
            id="unreleased",
            marks=pytest.mark.slow,
        ),
    ],
)
def opened(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> dict[Path, Known]:
    """Each archive by its folder, for tests that only read."""
    folders = {archive: tmp_path_factory.mktemp(commit_of(archive)) for archive in request.param}
    return {folder: open_archive(archive, folder) for archive, folder in folders.items()}


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("archive", "interrupted"),
    [
        *(pytest.param(archive_of(one), False, id=one) for one in RELEASED),
        *(
            pytest.param(one, True, id=f"{commit_of(one)}-interrupted", marks=pytest.mark.slow)
            for one in ARCHIVES
        ),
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
        async with cluster.client("b") as of_b:
            for job_id, series in known.outlined.items():
                assert forgotten(series, (await of_b.metrics(job_id))["series"]) == []
        if known.housekeeping:
            assert forgotten(known.housekeeping, await of_housekeeping(client)) == []
        for files in known.loose:  # a node may copy the unpacked originals a second time
            assert [] in [forgotten(files, one) for one in await of_loose_files(client)]
        for job_id, files in known.queued.items():
            assert (await client.wait(job_id, WAIT_S))["status"] == "COMPLETED"
            assert await files_of(client, job_id) == files == {"model.bin": "3.5"}
        for name, job_id in known.unfinished.items():
            job = await client.wait(job_id, WAIT_S)
            result, before = job["result"], known.results[name]
            assert result, job["reason"]
            assert {field: result[field] for field in EXACT} == {f: before[f] for f in EXACT}
            assert result["metrics"] == pytest.approx(before["metrics"], rel=1e-3)
            digests[name] = result["state_digest"]
    assert digests == await state_digests(archive)


@pytest.mark.parametrize("commit", WITH_ALL_FORMATS)
async def test_recorded_requests_have_the_same_hashes(commit: str, tmp_path: Path) -> None:
    known = open_archive(archive_of(commit), tmp_path)
    assert {one.path for one in known.requests} >= {
        "/api/jobs",
        "/api/datasets",
        "/api/datasets/some-text/prepare",
    }
    # Nodes with slots would refuse a job for a framework that they lack before they look at its key.
    async with LocalCluster(tmp_path, auth=True, **warm(slots=0)) as cluster:
        assert await recognized(cluster, known.requests) == known.requests


@pytest.mark.parametrize("commit", WITH_ALL_FORMATS)
def test_local_files_and_generated_records_read_as_in_their_release(
    commit: str, tmp_path: Path
) -> None:
    known = open_archive(archive_of(commit), tmp_path)
    for name in ("elastic", *SHARDED_RUNS):
        assert known.local[name]["steps"] == [3, 4], "it was to resume from the saved state"
    assert forgotten(known.local, read_local_files(tmp_path)) == []


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize("commit", WITH_ALL_FORMATS)
def test_two_elastic_ranks_resume_as_in_their_release(commit: str, tmp_path: Path) -> None:
    def resumed(folder: Path, package: Path) -> list[dict[str, Any]]:
        open_archive(archive_of(commit), folder)
        local_files("resume", folder, package)
        return [json.loads((folder / LOCAL / f"{one}.json").read_text()) for one in SHARDED_RUNS]

    expected = resumed(tmp_path / "release", need_package(commit).path)
    assert all(one["steps"] == [3, 4] for one in expected)
    assert resumed(tmp_path / "today", ROOT) == expected


@pytest.mark.parametrize("commit", WITH_ALL_FORMATS)
async def test_an_outbox_has_the_runs_that_the_database_missed(commit: str, tmp_path: Path) -> None:
    """``tests/deployments/postgres/test_releases.py`` writes them to a real server."""
    known = open_archive(archive_of(commit), tmp_path)
    outbox = Outbox(tmp_path / "b/archive/outbox.sqlite", Losses())
    try:
        batches = {job_id: await outbox.peek(job_id) for job_id in await outbox.open()}
    finally:
        await outbox.close()
    mixed = batches[known.ended["mixed"]]
    assert mixed.changes
    assert (
        mixed.run.job.result.state_digest
        == known.remembered["mixed"]["job"]["result"]["state_digest"]
    )


@pytest.mark.parametrize(
    "commit", [one.commit for one in RELEASES if levels.knows(one.level, RecordBackup)]
)
async def test_a_backup_is_restored(commit: str, tmp_path: Path) -> None:
    known = open_archive(archive_of(commit), tmp_path)
    (place := tmp_path / "new").mkdir()
    (tmp_path / "admin-token").rename(place / "admin-token")
    options = warm(nodes=1, slots=0, arguments=[f"--restore={tmp_path / BACKUP}"])
    async with LocalCluster(place, auth=True, **options) as cluster, cluster.client() as client:
        await _check_memory(client, known, tmp_path)


@pytest.mark.slow
@pytest.mark.timeout(TIMEOUT_S)
@pytest.mark.parametrize(
    "commit", [one.commit for one in RELEASES if one.level >= FRAMEWORKS_LEVEL]
)
async def test_checkpoints_of_frameworks_are_exported(commit: str, tmp_path: Path) -> None:
    """The folder of the pretrained model is gone, so the export has only what the checkpoint carries."""
    known = open_archive(archive_of(commit), tmp_path)
    outputs = dict(zip(FRAMEWORKS, ("llama", "flax", "model.keras"), strict=True))
    if QUANTIZED in known.ended:
        outputs[QUANTIZED] = "lora"
    program = [sys.executable, "-c", "from distroml.cli.main import main; raise SystemExit(main())"]
    async with LocalCluster(tmp_path, auth=True, **warm(slots=0)) as cluster:
        environ = os.environ | cluster.client_environ | with_extras()
        for name, output in outputs.items():
            command = [*program, "checkpoint", "export", known.ended[name], "-o", tmp_path / output]
            await asyncio.to_thread(
                subprocess.run, command, env=environ, check=True, timeout=TIMEOUT_S
            )
    for name in ("llama/tokenizer.json", "llama/config.json", *outputs.values()):
        assert (tmp_path / name).exists()
    has_base_files = RELEASED[commit].level >= levels.Feature.FOURTH_ARITHMETIC
    assert (tmp_path / "llama/vocab.txt").exists() == has_base_files


@pytest.mark.parametrize(
    "commit", [one.commit for one in RELEASES if one.level >= levels.Feature.STORED_RESULTS]
)
def test_records_of_a_shared_store_and_lists_of_pinned_files_read_whole(
    commit: str, tmp_path: Path
) -> None:
    """Nodes would read these only at the paths where the archive was made."""
    known = open_archive(archive_of(commit), tmp_path)
    for pattern, kind in (("*/*/files/SAVED.*", SaveRecord), (".clusters/*/job-*", OwnerRecord)):
        (stored,) = (one.read_bytes() for one in (tmp_path / SHARED_STORE).glob(pattern))
        again = msgspec.json.encode(msgspec.json.decode(stored, type=kind))
        assert forgotten(json.loads(stored), json.loads(again)) == []
    (snapshot,) = tmp_path.glob("a/raft/*.snap")
    state = decode_state(decode_file(snapshot.read_bytes(), snapshot.name).blob)
    (pin,) = state.jobs[known.ended["pinning"]].path_pins.values()
    blobs = next(
        one for one in map(BlobDirectory, tmp_path.glob("*/store/blobs")) if one.has(pin.tree)
    )
    (entry,) = blobs.read_tree(pin.tree).entries
    listing = paths.unpack(blobs.path(entry.blob).read_bytes(), paths._Listing)
    files = (tmp_path / DATA / "jsonl").iterdir()
    assert listing.sizes == {file.name: file.stat().st_size for file in files}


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
    """Without the empty remarks and the outdated count in the answers of two archives, or echoes that 0.5.0 has only assumed."""
    found: dict[str, Any] = copy.deepcopy(known.remembered)
    for one in found.values():
        drop_assumed_echoes(one["incidents"])
        for series in one["metrics"]:
            if series["name"] == "skipped_steps":
                one["job"]["metrics"]["skipped_steps"] = series["values"][-1]
        for answer in (one["job"]["result"] or {}, *one["metrics"]):
            for name in ("not_finite", "whole_from_step"):
                if name in answer and not answer[name]:
                    del answer[name]
    return found
