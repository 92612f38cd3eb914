"""Trackers and webhooks on a cluster with accounts, as an allocation has it."""

import pytest

from distroml.deploy.slurm import receivers
from distroml.errors import DistroMLError
from distroml.local_cluster import LocalCluster
from tests.runtime.integrations.webhooks.receiver import receiving


@pytest.mark.slow
async def test_owners_webhooks_and_trackers_are_allowed_and_awaited(tmp_path):
    cluster, events = (
        LocalCluster(tmp_path / "nodes", nodes=1, slots=0, auth=True),
        tmp_path / "my runs",
    )
    async with cluster, cluster.client() as client, receiving() as receiver:
        spec = {
            "webhook": f"http://localhost:{receiver.port}/",
            "tracking": {"tensorboard": {"directory": str(events)}},
        }
        with pytest.raises(DistroMLError, match="administrator"):
            await client.submit(spec)
        for _ in range(2):
            await receivers.allow(client, spec)
        receiver.may_answer.clear()
        await client.cancel((await client.submit(spec))["job_id"])
        assert not await receivers.all_delivered(client, limit_s=0.5)
        receiver.may_answer.set()
        assert await receivers.all_delivered(client)
        assert receiver.heard
        assert list(events.glob("*/*tfevents*"))
