"""Racks on real nodes: the commands of ``docs/cluster/operate.md``, backfill, and the loss of a whole rack."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from distroml.spec import Topology
from tests.integration.conftest import StartCluster
from tests.integration.jobs import kill_workers, until_checkpoint, until_status
from tests.integration.test_replicas import _files
from tests.integration.test_strategies import PATIENT, Jobs
from tests.operations.procedures import Procedure
from tests.runtime.script.inside.elastic.test_cluster import shortened_example
from tests.runtime.training.strategies.harness import job
from tests.soak.play import until_warm

pytestmark = pytest.mark.slow

RACKS = {"a": "x", "b": "y", "c": "z", "l1": "x", "l2": "y"}


async def test_a_job_waits_for_a_rack_and_a_short_one_fills_the_gap(
    start_cluster: StartCluster,
) -> None:
    async with start_cluster(nodes=1, learners=1, slots=2) as cluster, cluster.client() as client:
        (cluster.directory / ".distromlignore").write_text("*\n!train.py\n")
        (cluster.directory / "train.py").write_text("print('trained')")
        await cluster.nodes["l1"].stop()
        with Procedure("cluster/operate.md", "Racks", cluster) as page:
            await page.start("l1")
            printed = await page.run("distroml submit")
        assert "trained" in printed
        assert "2 workers on l1(2); in rack r1 of zone west" in cluster.log_tails(1000)

        async def submit(script: str, workers: int, **fields: object) -> str:
            spec = {"script": script, "standby": False, "resources": {"workers": workers}}
            return (await client.submit(spec | fields))["job_id"]

        running = await submit("sleep 1000", 3, time_limit_s=3600)
        await until_status(cluster, client, running, "RUNNING")
        large, long = await submit("true", 4), await submit("true", 1, time_limit_s=3600)
        await until_status(cluster, client, await submit("true", 1, time_limit_s=60), "COMPLETED")
        assert [(await client.job(one))["status"] for one in (large, long)] == ["QUEUED"] * 2
        await client.cancel(running)
        await until_status(cluster, client, long, "COMPLETED")
        assert (await client.job(large))["status"] == "COMPLETED"


@pytest.mark.timeout(600)
async def test_a_rack_is_lost_with_its_disks_and_the_result_stays(
    start_cluster: StartCluster, tmp_path: Path
) -> None:
    labels = {name: {"DISTROML_LABELS": f"rack={rack}"} for name, rack in RACKS.items()}
    spec = job("zero", 4)
    spec = replace(spec, resources=replace(spec.resources, min_workers=2))
    async with (
        start_cluster(
            nodes=3, learners=2, slots=[1, 1, 0, 1, 1], arguments=PATIENT, node_environ=labels
        ) as cluster,
        cluster.client("b", "c", timeout_s=60) as client,
    ):
        await until_warm(cluster)
        jobs = Jobs(cluster, client, tmp_path / "gate")
        await jobs.submit(
            [
                replace(
                    spec, node_selector="node=b", resources=replace(spec.resources, min_workers=1)
                )
            ]
        )
        (calm,) = await jobs.finish()

        await jobs.submit([replace(spec, topology=Topology(spread="rack", required=True))])
        (view,) = await jobs.reach(11)
        racks = [RACKS[one["node"]] for one in view["workers"]]
        assert racks == ["x", "x", "y", "y"]
        assert all({racks[rank] for rank in one} == {"x", "y"} for one in view["layout"]["holders"])
        await until_checkpoint(cluster, client, view["job_id"])
        for path, nodes in (await _files(cluster, client, view["job_id"])).items():
            assert len({RACKS[one] for one in nodes}) >= 2, (path, nodes)

        lost = [cluster.nodes[name] for name, rack in RACKS.items() if rack == "x"]
        for node in lost:
            node.power_off()
        for node in lost:
            await asyncio.to_thread(shutil.rmtree, node.data_dir)
        (view,) = await jobs.reach(13)
        incidents = (await client.incidents(view["job_id"]))["incidents"]
        recovered = [(one["source"][:4], one["steps_lost"]) for one in incidents if one["source"]]
        assert set(recovered) == {("rank", 0)}, incidents

        await kill_workers(view["workers"])
        (played,) = await jobs.finish()
    assert played.incidents[-1]["source"] == "checkpoint of step 8"
    assert calm.bits.differences(played.bits) == []


@pytest.mark.timeout(600)
async def test_a_sharded_script_loses_a_rack_and_no_step(
    start_cluster: StartCluster, tmp_path: Path
) -> None:
    """Ranks 0 and 1 share the rack; by nodes alone, one would be the other's buddy."""
    racks = {"a": "x", "b": "y", "c": "z", "l1": "x"}
    labels = {name: {"DISTROML_LABELS": f"rack={rack}"} for name, rack in racks.items()}
    (folder := tmp_path / "code").mkdir()
    (folder / "train.py").write_text(shortened_example())
    async with (
        start_cluster(
            nodes=3, learners=1, slots=1, arguments=PATIENT, node_environ=labels
        ) as cluster,
        cluster.client("b", "c", timeout_s=60) as client,
    ):
        spec = {
            "script": "python train.py hold",
            "code": await client.upload_code(folder),
            "resources": {"workers": 4, "min_workers": 2},
            "distributed": {"strategy": "zero"},
            "topology": {"spread": "rack"},
            "standby": False,
        }
        await until_warm(cluster)
        job_id = (await client.submit(spec))["job_id"]
        await cluster.until(
            lambda: client.job(job_id),
            lambda view: [one["step"] for one in view["workers"]] == [20] * 4,
            "all ranks to complete 20 steps",
            timeout_s=240,
        )
        for name in ("a", "l1"):
            cluster.nodes[name].power_off()
        await until_status(cluster, client, job_id, "COMPLETED", timeout_s=240)
        await cluster.until(
            lambda: client.logs(job_id),
            lambda log: any(
                "after step 20, from the ranks' pieces" in one["line"] for one in log["lines"]
            ),
            "the survivors to say that they had all pieces",
        )
