"""On real nodes a rank leaves a slow host, with one incident and the bits of a calm run."""

import pytest

from tests.integration.jobs import SLOW_NODES, endless_spec, long_spec, until_status, until_step

pytestmark = pytest.mark.slow


def spec(step_s, **hit):
    options = {"step_s": step_s, "onset": 0, "factor": 10, **hit}
    return long_spec(
        steps=200,
        workers=2,
        every=1000,
        entrypoint="bench.health.sleeping:Sleeping",
        model_options=options,
    )


async def test_a_rank_leaves_a_slow_host_as_soon_as_a_slot_is_free(start_cluster):
    async with (
        start_cluster(nodes=3, slots=1, arguments=SLOW_NODES) as cluster,
        cluster.client() as client,
    ):
        calm = (await client.submit(spec(0.0)))["job_id"]
        digest = (await until_status(cluster, client, calm, "COMPLETED"))["result"]["state_digest"]
        other = (await client.submit(endless_spec(workers=1)))["job_id"]
        (taken,) = (one["node"] for one in (await until_step(cluster, client, other, 1))["workers"])
        slow_node = min(set(cluster.nodes) - {taken})
        job_id = (await client.submit(spec(0.03, slow_node=slow_node)))["job_id"]
        told = await cluster.until(
            lambda: client.incidents(job_id),
            lambda one: one["incidents"],
            "an incident",
            timeout_s=60,
        )
        assert told["incidents"][0]["reason"].endswith("add a node, or free a slot")
        await client.cancel(other)
        job = await until_status(cluster, client, job_id, "COMPLETED", timeout_s=120)
        (incident,) = (await client.incidents(job_id))["incidents"]
    assert (incident["cause"]["kind"], incident["cause"]["node"]) == ("slow_host", slow_node)
    assert (job["generation"], job["restarts"], job["result"]["state_digest"]) == (2, 0, digest)
