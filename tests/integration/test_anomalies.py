"""What ranks find reaches the log of a real cluster, and the run ends with the bits of a calm one."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from distroml.client import AsyncClient
from distroml.node.disaster_recovery.later_saves import later_checkpoints
from distroml.runtime.checkpoint.inspection import survey
from distroml.runtime.storage.stores.file import FileStore
from distroml.runtime.storage.stores.opening import Stores
from distroml.spec import Checkpointing
from tests.consensus.handlers.test_anomalies import running
from tests.integration.conftest import StartCluster
from tests.integration.jobs import SLOW_NODES, long_spec

pytestmark = pytest.mark.slow


def found(step: int, remedy: str, kind: str = "corrupt_state", **fields: Any) -> dict[str, Any]:
    known = {"generation": 1, "reason": f"{kind} in step {step}"}
    return known | {"step": step, "remedy": remedy, "kind": kind} | fields


async def ended(client: AsyncClient, *findings: dict[str, Any], **fields: Any) -> dict[str, Any]:
    env = {"FINDINGS": json.dumps(findings), "PACE_S": str(fields.pop("pace_s", 0.01))}
    env |= fields.pop("env", {})
    usual = {"entrypoint": "tests.integration.finding:Finding", "max_restarts": 0, "env": env}
    spec = long_spec(**({"steps": 60, "workers": 3, "every": 10} | usual | fields))
    job: dict[str, Any] = await client.wait((await client.submit(spec))["job_id"], timeout_s=180)
    return job | {"listed": (await client.incidents(job["job_id"]))["incidents"]}


@pytest.mark.parametrize("strategy", ["data_parallel", "fsdp"])
async def test_a_run_goes_back_and_ends_with_the_bits_of_a_calm_one(
    start_cluster: StartCluster, strategy: str
) -> None:
    fields = {
        "distributed": {"strategy": strategy},
        "checkpointing": {"every_n_steps": 10, "keep_last": 9, "delta": True},
    }
    async with (
        start_cluster(nodes=2, slots=2, arguments=SLOW_NODES) as cluster,
        cluster.client() as client,
    ):
        calm = await ended(client, **fields)
        hit = await ended(
            client,
            found(15, "roll_back", spoils=3),
            found(8, "none", "not_finite", generation=2),
            found(45, "roll_back", generation=2, spoils=25, trusted_step=24, ranks=[1]),
            found(50, "restart", generation=3, suspects=[{"rank": 2, "node": ""}]),
            found(60, "none", "heavy_data", generation=4),
            **fields,
        )
        assert (hit["status"], hit["restarts"]) == ("COMPLETED", 0), hit["reason"]
        assert hit["result"]["state_digest"] == calm["result"]["state_digest"]
        assert hit["result"]["sample_digest"] == calm["result"]["sample_digest"]
        listed = [(one["number"], one["remedy"], one["ends_generation"]) for one in hit["listed"]]
        assert listed == [
            (1, "roll_back", True),
            (2, "none", False),
            (3, "roll_back", True),
            (4, "restart", True),
            (5, "none", False),
        ]
        assert hit["listed"][0]["resume_step"] == 0
        assert hit["listed"][2]["resume_step"] in (10, 20)
        curves = [await client.metrics(one["job_id"], name="loss") for one in (calm, hit)]
        assert curves[0]["series"][0]["values"] == curves[1]["series"][0]["values"]


async def test_back_to_the_weights_of_another_job_in_a_model_that_its_module_keeps(
    start_cluster: StartCluster,
) -> None:
    async with start_cluster(nodes=1, slots=2) as cluster, cluster.client() as client:
        fields: dict[str, Any] = {"steps": 8, "workers": 2, "env": {"ONE_MODEL": "yes"}}
        for _ in ("from scratch", "from that job"):
            calm = await ended(client, **fields)
            hit = await ended(client, found(5, "roll_back", spoils=2), **fields)
            assert hit["result"]["state_digest"] == calm["result"]["state_digest"]
            fields["init_from"] = {"job": calm["job_id"], "weights_only": True}


async def test_ranks_leave_slow_and_faulty_hosts_and_stay_where_they_must(
    start_cluster: StartCluster,
) -> None:
    async with (
        start_cluster(nodes=3, slots=1, arguments=SLOW_NODES) as cluster,
        cluster.client() as client,
    ):
        blamed = [{"rank": 1, "node": ""}]
        fields = {"steps": 300, "workers": 2, "every": 100}
        calm = await ended(client, pace_s=0, **fields)
        moved = await ended(
            client, found(5, "move", "slow_host", suspects=blamed), pace_s=0.05, **fields
        )
        assert (moved["generation"], moved["current_generation"]["planned"]) == (2, True)
        assert "moves to 2 workers on a(1), c(1)" in moved["current_generation"]["reason"]
        assert moved["result"]["state_digest"] == calm["result"]["state_digest"]

        fault = found(5, "none", "miscalculation", suspects=blamed, is_faulty=True)
        needs_all = await ended(client, fault, pace_s=0.05)
        assert (needs_all["status"], needs_all["generation"]) == ("COMPLETED", 2)
        assert "so every step is recomputed" in needs_all["current_generation"]["reason"]
        node = needs_all["listed"][0]["cause"]["node"]
        shown = (await client.node(node))["node"]
        assert shown["marks"][-1]["kind"] == "miscalculation"
        assert shown["set_aside"] is None, "that ends with the job"
        await client.drain(node, undo=True)
        shown = (await client.node(node))["node"]
        assert (shown["marks"], shown["set_aside"]) == ([], None)


async def test_no_import_or_restore_takes_a_checkpoint_that_was_rolled_back(
    start_cluster: StartCluster, tmp_path: Path
) -> None:
    (tmp_path / "store").mkdir()
    store = f"file://{tmp_path}/store"
    async with start_cluster(nodes=1, slots=1) as cluster, cluster.client() as client:
        stopped = await ended(
            client,
            found(45, "roll_back", spoils=15, trusted_step=10),
            found(12, "stop", "spike", generation=2),
            workers=1,
            pace_s=0.05,
            checkpointing={"every_n_steps": 10, "store": store},
        )
        assert stopped["status"] == "FAILED"
        assert stopped["reason"].startswith(
            "generation 2: spike in step 12; its last good checkpoint is of step 10; 'distroml replay"
        )

        async def noted() -> list[Path]:
            return list((tmp_path / "store").rglob("ROLLBACKS"))

        await cluster.until(noted, bool, "the rollback to be noted in the store")
    whole = survey(FileStore(tmp_path / "store"), store, thorough=True, stopped=lambda: False)
    assert [one.checkpoint.step for one in whole.found] == [10]
    assert "a rollback has taken it out of use" in whole.unusable[0].reason

    # A backup from before the rollback lists a later checkpoint, or none yet.
    state = running(checkpointing=Checkpointing(store=store)).state
    sound = whole.found[0].checkpoint
    for listed in ((sound, replace(sound, step=20)), ()):
        job = replace(state.jobs["job-1"], checkpoints=listed)
        job = replace(job, job_id=stopped["job_id"], run_id=stopped["run_id"])
        later = later_checkpoints(replace(state, jobs={job.job_id: job}), Stores(tmp_path))
        assert [one.step for one in later[job.job_id]] == [10]
