"""Spikes of the loss on a real cluster: the run ends as one that was given the skipped steps."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest

from distroml.client import AsyncClient
from tests.integration.conftest import StartCluster
from tests.integration.jobs import SLOW_NODES, kill_workers, long_spec, until_status, until_step

pytestmark = pytest.mark.slow
ADAPTERS = "tests.runtime.training.health.divergence.spiking"
KNOBS = {"diloco": {"sync_every_n_steps": 5}, "parameter_server": {"max_staleness": 1}}


def spec_of(spoiled: str, health: dict[str, Any], **fields: Any) -> dict[str, Any]:
    usual = {
        "entrypoint": f"{ADAPTERS}:Paced",
        "model_options": {"hidden": 16, "layers": 4},
        "dataset_options": {"samples": 4096, "features": 8, "classes": 4},
        "params": {"spoiled": spoiled},
        "health": health,
    }
    return long_spec(**({"steps": 80, "workers": 2, "every": 10} | usual | fields))


async def ended(client: AsyncClient, spec: dict[str, Any]) -> dict[str, Any]:
    job: dict[str, Any] = await client.wait((await client.submit(spec))["job_id"], timeout_s=180)
    return job


def result_of(job: dict[str, Any]) -> tuple[Any, ...]:
    assert job["status"] == "COMPLETED", job["reason"]
    return tuple(job["result"][name] for name in ("state_digest", "sample_digest", "skipped_steps"))


async def spikes_of(client: AsyncClient, job: dict[str, Any]) -> list[dict[str, Any]]:
    incidents = (await client.incidents(job["job_id"]))["incidents"]
    return [one for one in incidents if one["cause"]["kind"] == "spike"]


@pytest.mark.parametrize(
    ("mode", "strategy", "skipped"),
    [
        ("skip", "zero", [[35, 35], [64, 64]]),
        ("rollback", "data_parallel", [[25, 45], [54, 74]]),
        ("rollback", "fsdp", [[25, 45], [54, 74]]),
        ("rollback", "pipeline", [[25, 45], [54, 74]]),
        ("rollback", "diloco", [[25, 45], [54, 74]]),
        ("rollback", "parameter_server", [[25, 45], [54, 74]]),
    ],
)
async def test_kills_and_a_pause_do_not_change_what_is_skipped(
    start_cluster: StartCluster, mode: str, strategy: str, skipped: list[list[int]]
) -> None:
    fields = {
        "distributed": {"strategy": strategy} | KNOBS.get(strategy, {}),
        "checkpointing": {"every_n_steps": 10, "keep_last": 1},
    }
    spec, draw = (
        spec_of("35:1e4 64:nan", {"on_divergence": mode}, **fields),
        random.Random(strategy),
    )
    async with (
        start_cluster(nodes=2, slots=1, arguments=SLOW_NODES) as cluster,
        cluster.client() as client,
    ):
        given = await ended(client, spec | {"health": {"skip_steps": skipped}})
        calm = await ended(client, spec)
        assert result_of(calm) == result_of(given)
        spikes = await spikes_of(client, calm)
        assert ([one["cause"]["step"] for one in spikes], calm["restarts"]) == ([35, 64], 0)
        if mode == "rollback":  # retention has kept a checkpoint from before the range
            assert 0 < spikes[1]["resume_step"] < 54
        curves = [await client.metrics(one["job_id"], name="loss") for one in (given, calm)]
        assert curves[0]["series"][0]["values"] == curves[1]["series"][0]["values"]

        job_id = (await client.submit(spec))["job_id"]
        workers = (await until_step(cluster, client, job_id, draw.randint(28, 33)))["workers"]
        await kill_workers(draw.sample(workers, 1))
        await cluster.until(lambda: spikes_of(client, {"job_id": job_id}), bool, "the first spike")
        await kill_workers([one for one in (await client.job(job_id))["workers"] if one["pid"]])
        await until_step(cluster, client, job_id, 38)
        await client.pause(job_id)
        await until_status(cluster, client, job_id, "PAUSED")
        await client.resume(job_id)
        assert result_of(await client.wait(job_id, timeout_s=180)) == result_of(given)


@pytest.mark.parametrize(("strategy", "saved"), [("diloco", 30), ("parameter_server", 34)])
async def test_workers_that_run_ahead_stop_with_a_state_from_before_the_spike(
    start_cluster: StartCluster, strategy: str, saved: int
) -> None:
    fields = {"distributed": {"strategy": strategy} | KNOBS[strategy], "every": 20, "steps": 45}
    async with (
        start_cluster(nodes=2, slots=1, arguments=SLOW_NODES) as cluster,
        cluster.client() as client,
    ):
        stopped = await ended(client, spec_of("35:1e4", {"on_divergence": "stop"}, **fields))
        assert stopped["status"] == "FAILED"
        assert f"checkpoint is of step {saved}" in stopped["reason"]
        spec = spec_of("35:1e4", {"skip_steps": [35]}, **fields)
        continued = await ended(client, spec | {"init_from": {"job": stopped["job_id"]}})
        assert result_of(continued) == result_of(await ended(client, spec))


async def test_a_stopped_job_says_how_to_go_on_and_others_continue_it(
    start_cluster: StartCluster,
) -> None:
    async with (
        start_cluster(nodes=2, slots=1, arguments=SLOW_NODES) as cluster,
        cluster.client() as client,
    ):
        stopped = await ended(client, spec_of("35:1e4", {"on_divergence": "stop"}))
        job_id = stopped["job_id"]
        assert (stopped["status"], stopped["restarts"]) == ("FAILED", 0)
        for told in (
            "step 35: the loss is",
            "checkpoint is of step 34",
            f"distroml replay {job_id} --step 35",
        ):
            assert told in stopped["reason"]

        # It knows the recent losses at once, cannot go back behind its beginning, and ends within the range.
        health = {"on_divergence": "rollback"}
        second = await ended(client, spec_of("35:1e4", health, init_from={"job": job_id}, steps=40))
        assert result_of(second)[2] == [[35, 40]]
        third = await ended(client, spec_of("35:1e4", {}, init_from={"job": second["job_id"]}))
        given = await ended(client, spec_of("35:1e4", {"skip_steps": [[35, 45]]}))
        assert result_of(third) == result_of(given)


@pytest.mark.parametrize("mode", ["skip", "rollback"])
async def test_a_run_that_keeps_diverging_ends(start_cluster: StartCluster, mode: str) -> None:
    async with (
        start_cluster(nodes=1, slots=2, arguments=SLOW_NODES) as cluster,
        cluster.client() as client,
    ):
        job = await ended(client, spec_of("15-80:nan", {"on_divergence": mode}))
        assert job["status"] == "FAILED"
        assert "the run keeps diverging" in job["reason"]
        assert len(await spikes_of(client, job)) == {"skip": 11, "rollback": 4}[mode]


async def test_a_spike_after_an_update_that_cannot_be_undone_is_rolled_back(
    start_cluster: StartCluster,
) -> None:
    fields = {"entrypoint": f"{ADAPTERS}:TwoUpdates", "params": {"nan": "1 5"}, "steps": 12}
    async with (
        start_cluster(nodes=1, slots=2, arguments=SLOW_NODES) as cluster,
        cluster.client() as client,
    ):
        found = await ended(client, spec_of("", {"on_divergence": "skip"}, **fields))
        given = await ended(client, spec_of("", {"skip_steps": [1, 5]}, **fields))
        assert result_of(found) == result_of(given)
        assert [one["remedy"] for one in await spikes_of(client, found)] == ["roll_back", "none"]


async def test_a_damaged_weight_is_not_taken_for_bad_data(
    start_cluster: StartCluster, tmp_path: Path
) -> None:
    fields = {
        "entrypoint": f"{ADAPTERS}:Erring",
        "params": {"at": 33, "mark": str(tmp_path / "struck")},
    }
    spec = spec_of("", {"on_divergence": "skip"}, steps=40, workers=3, **fields)
    async with (
        start_cluster(nodes=2, slots=2, arguments=SLOW_NODES) as cluster,
        cluster.client() as client,
    ):
        hit, calm = await ended(client, spec), await ended(client, spec)
        assert hit["status"] == "COMPLETED", hit["reason"]
        assert hit["result"]["state_digest"] == calm["result"]["state_digest"]
        incidents = (await client.incidents(hit["job_id"]))["incidents"]
        assert {one["cause"]["kind"] for one in incidents} == {"corrupt_state"}
