"""A learner dies: an operator learns of it, looks at it and removes it, and it may come back."""

from __future__ import annotations

import pytest

from distroml.errors import Conflict
from tests.integration.conftest import StartCluster
from tests.integration.test_gpu_inventory import cli

pytestmark = pytest.mark.slow


async def test_a_lost_learner_is_reported_removed_and_may_join_again(
    start_cluster: StartCluster,
) -> None:
    async with (
        start_cluster(nodes=1, learners=1, slots=0) as cluster,
        cluster.client("a") as client,
    ):

        async def statuses() -> dict[str, str]:
            return {one["name"]: one["status"] for one in (await client.nodes())["nodes"]}

        history = await cluster.until(
            lambda: client.node_history("l1"), lambda one: one["at"], "a sample of l1"
        )
        assert all(history[name][0] for name in ("memory_percent", "disk_percent"))
        for name in ("a", "l1"):
            with pytest.raises(Conflict, match="stop it first"):
                await client.remove_node(name)

        cluster.nodes["l1"].kill()
        await cluster.until(statuses, lambda now: now["l1"] == "LOST", "l1 to be lost")
        items = (await client.attention())["items"]
        assert [one["subject"]["id"] for one in items if one["kind"] == "nodes"] == ["l1"]
        only_a = ("--url", cluster.nodes["a"].url)
        shown = await cli(cluster, "node", "show", "l1", *only_a)
        assert all(part in shown for part in ("LOST", "data disk: ", "distroml node remove l1"))
        assert await cli(cluster, "node", "remove", "l1", *only_a) == "Removed node l1.\n"
        assert await statuses() == {"a": "ALIVE"}

        cluster.nodes["l1"].start()
        await cluster.until(statuses, lambda now: now.get("l1") == "ALIVE", "l1 to join again")
