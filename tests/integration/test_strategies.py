"""Each strategy on three real nodes: SIGKILL to a rank, a node, the leader and all of them does not change the result."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import pytest

from distroml.client import AsyncClient
from distroml.local_cluster import LocalCluster
from distroml.spec import JobSpec
from tests.integration.conftest import StartCluster
from tests.integration.jobs import kill_workers, until_checkpoint
from tests.runtime.training.strategies.harness import job
from tests.soak.play import Played, outcome, until_warm

pytestmark = pytest.mark.slow

Json = dict[str, Any]

STEPS = 24
COPY_STEPS = 4
TIMEOUT_S = 180.0
PATIENT = ["--node-timeout-ms", "30000", "--hang-floor-ms", "300000"]
"""Ranks wait at their gate for the slowest job."""
ROUNDS = {"sync_every_n_steps": COPY_STEPS, "copy_every_n_syncs": 1}
MOST_STEPS_LOST = {
    "local_sgd": COPY_STEPS,
    "diloco": COPY_STEPS,
    "data_parallel": COPY_STEPS,  # with error feedback
    "parameter_server": 1,  # its workers report a step before the servers have applied it
}
BATCHES = {
    "sharded": [job("zero", 3), job("fsdp", 3), job("hsdp", 4), job("parameter_server", 3)],
    "meshes": [
        job("pipeline", 3),
        job("tensor", 2),
        job("hybrid", 4, distributed={"mesh": {"shard": 2, "pipeline": 2}}),
    ],
    "replayed": [
        job("local_sgd", 3, distributed=ROUNDS),
        job("diloco", 3, distributed=ROUNDS),
        job(workers=3, compression={"method": "topk", "copy_every_n_steps": COPY_STEPS}),
    ],
}


@dataclass
class Jobs:
    """Several jobs that advance together, as far as the test lets them."""

    cluster: LocalCluster
    client: AsyncClient
    gate: Path
    ids: list[str] = field(default_factory=list)

    async def submit(self, specs: list[JobSpec]) -> None:
        self.gate.write_text("0")
        gated = {
            "entrypoint": "tests.integration.gated:Gated",
            "env": {"GATE": str(self.gate)},
            "steps": STEPS,
            "checkpointing": {"every_n_steps": 8},
            "max_restarts": 10,
        }
        documents = [msgspec.to_builtins(spec) | gated for spec in specs]
        self.ids = [(await self.client.submit(one))["job_id"] for one in documents]

    async def reach(self, step: int) -> list[Json]:
        """Their views, once all ranks wait with that many steps done."""

        def is_there(view: Json) -> bool:
            assert view["outcome"] is None, view["reason"]
            places = {(one["phase"], one["step"]) for one in view["workers"]}
            return view["status"] == "RUNNING" and places == {("TRAINING", step)}

        self.gate.write_text(str(step))
        views: list[Json] = await self.cluster.until(
            lambda: asyncio.gather(*map(self.client.job, self.ids)),
            lambda views: all(map(is_there, views)),
            f"all jobs to reach step {step}",
            timeout_s=TIMEOUT_S,
        )
        return views

    async def finish(self) -> list[Played]:
        self.gate.write_text(str(STEPS))
        ended = [await self.client.wait(one, TIMEOUT_S) for one in self.ids]
        return [await outcome(self.client, one) for one in ended]

    async def lose_node(self, name: str, then_step: int) -> None:
        """Power a node off, and restart it once the jobs have reached ``then_step`` without it."""
        self.cluster.nodes[name].power_off()
        await self.reach(then_step)
        self.cluster.nodes[name].start()
        await until_warm(self.cluster, name)

    async def lose_all_nodes(self) -> None:
        for job_id in self.ids:
            await until_checkpoint(self.cluster, self.client, job_id)
        for node in self.cluster.nodes.values():
            node.power_off()
        for node in self.cluster.nodes.values():
            node.start()
        await until_warm(self.cluster)


@pytest.mark.integration("replayed")
@pytest.mark.timeout(600)
@pytest.mark.parametrize("batch", BATCHES)
async def test_no_loss_changes_the_result(
    start_cluster: StartCluster, tmp_path: Path, batch: str
) -> None:
    async with (
        start_cluster(nodes=3, slots=12, arguments=PATIENT) as cluster,
        cluster.client(timeout_s=60) as client,
    ):
        await until_warm(cluster)
        jobs = Jobs(cluster, client, tmp_path / "gate")
        await jobs.submit(BATCHES[batch])
        expected = await jobs.finish()
        await jobs.submit(BATCHES[batch])
        views = await jobs.reach(5)
        assert all(one["layout"]["holders"] and not one["layout"]["warning"] for one in views)
        await kill_workers([one["workers"][0] for one in views])
        await jobs.reach(10)
        follower = min(cluster.nodes.keys() - {await cluster.leader(TIMEOUT_S)})
        await jobs.lose_node(follower, then_step=14)
        await jobs.lose_node(await cluster.leader(TIMEOUT_S), then_step=19)
        in_place = [(await client.incidents(one))["incidents"] for one in jobs.ids]
        await jobs.lose_all_nodes()
        found = await jobs.finish()
    for undisturbed, played, incidents in zip(expected, found, in_place, strict=True):
        assert undisturbed.bits.differences(played.bits) == [], played.job["layout"]
        recovered = [one for one in incidents if one["source"]]
        assert len(recovered) >= 2, incidents
        for one in recovered:
            assert one["source"].startswith("rank"), one
            assert one["steps_lost"] <= MOST_STEPS_LOST.get(played.job["layout"]["strategy"], 0), (
                one
            )
        assert played.incidents[-1]["source"].startswith("checkpoint")


@pytest.mark.timeout(600)
async def test_pieces_without_copies_begin_anew_and_move_by_a_checkpoint(
    start_cluster: StartCluster, tmp_path: Path
) -> None:
    specs = [job("zero", 2, distributed={"copies": 1})]
    async with (
        start_cluster(nodes=3, slots=1, arguments=PATIENT) as cluster,
        cluster.client(timeout_s=60) as client,
    ):
        jobs = Jobs(cluster, client, tmp_path / "gate")
        await jobs.submit(specs)
        (expected,) = await jobs.finish()
        await jobs.submit(specs)
        (view,) = await jobs.reach(3)
        assert "no copy" in view["layout"]["warning"]
        await kill_workers(view["workers"][:1])
        (view,) = await jobs.reach(4)
        await client.drain(view["workers"][0]["node"])
        async with cluster.client(view["workers"][0]["node"]) as drained:
            await cluster.until(
                lambda: drained.job(view["job_id"]),
                lambda view: "a checkpoint is saved" in view["reason"],
                "the ranks to be asked to leave",
                timeout_s=TIMEOUT_S,
            )
        (played,) = await jobs.finish()
    assert expected.bits.differences(played.bits) == []
    anew, moved = [one for one in played.incidents if one["source"]]
    assert (anew["source"], anew["resume_step"]) == ("scratch", 0)
    assert (moved["cause"]["kind"], moved["steps_lost"]) == ("node_left", 0)
