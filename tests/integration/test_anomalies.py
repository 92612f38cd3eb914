"""What ranks find reaches the log of a real cluster, and the run ends with the bits of a calm one."""

from __future__ import annotations

import json
from typing import Any

import pytest

from distroml.client import AsyncClient
from tests.integration.conftest import StartCluster
from tests.integration.jobs import SLOW_NODES, long_spec

pytestmark = pytest.mark.slow


def found(step: int, remedy: str, kind: str = "corrupt_state", **fields: Any) -> dict[str, Any]:
    known = {"generation": 1, "reason": f"{kind} in step {step}"}
    return known | {"step": step, "remedy": remedy, "kind": kind} | fields


async def ended(client: AsyncClient, *findings: dict[str, Any], **fields: Any) -> dict[str, Any]:
    env = {"FINDINGS": json.dumps(findings), "PACE_S": str(fields.pop("pace_s", 0.01))}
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
