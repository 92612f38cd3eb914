"""The procedures for voters in ``docs/cluster/operate.md`` and ``docs/cluster/backup.md``."""

from __future__ import annotations

import asyncio
import re
import signal

import pytest
from msgspec.structs import replace

from distroml.consensus.raft.snapshot import Snapshot, decode_file, encode_file
from distroml.consensus.state import decode_state, encode_state
from distroml.errors import Conflict, NotFound
from distroml.local_cluster import LocalCluster
from tests.integration.conftest import StartCluster
from tests.integration.jobs import endless_spec, until_step
from tests.operations.procedures import Procedure, ended, voters

pytestmark = pytest.mark.slow


async def join(cluster: LocalCluster, name: str, through: str) -> None:
    node = cluster.add(name)
    node.arguments += ["--listen", node.peer_address]
    node.arguments += ["--join", f"{through}={cluster.nodes[through].peer_address}"]
    node.start(cluster.environ)
    await cluster.wait_ready(name)


async def test_one_node_grows_to_five_while_a_job_trains_and_is_removed(
    start_cluster: StartCluster,
) -> None:
    async with start_cluster(nodes=1, slots=0) as cluster:
        nodes = [cluster.nodes["a"], cluster.add("b", slots=1), cluster.add("c")]
        local = {f"gpu-{number}:7101": one.peer_address for number, one in enumerate(nodes, 1)}
        await nodes[0].stop()
        with Procedure("cluster/operate.md", "Adding voters", cluster, local) as page:
            for name in "abc":
                await page.start(name)
            async with cluster.client("b") as client:
                job_id = (await client.submit(endless_spec(workers=1)))["job_id"]
                await until_step(cluster, client, job_id, 1)
            assert "needs 2 of 3; 1 more may fail" in (await page.run_rest())[-1]
        await join(cluster, "d", through="b")
        await join(cluster, "e", through="a")
        async with cluster.client("e") as client:
            await asyncio.gather(client.add_voter("d"), client.add_voter("e"))
            nodes[0].kill()

            async def statuses() -> dict[str, str]:
                return {one["name"]: one["status"] for one in (await client.nodes())["nodes"]}

            await cluster.until(statuses, lambda now: now["a"] == "LOST", "a to be lost")
            with Procedure(
                "cluster/operate.md", "Removing a voter", cluster, {"NODE": "a"}
            ) as page:
                assert "An even number" in await page.run(DISTROML_URL=cluster.nodes["e"].url)
            assert sorted(await statuses()) == list("bcde")
            job = await client.job(job_id)
            assert (job["status"], job["generation"]) == ("RUNNING", 1)
            await client.cancel(job_id)
        for name in "bcde":
            cluster.nodes[name].kill()
        for name in "acde":
            cluster.nodes[name].start(cluster.environ)
        await cluster.wait_ready(*"acde")
        assert await voters(cluster) == list("bcde")
        async with cluster.client("a") as client:
            assert (await client.job(job_id))["status"] in ("CANCELLING", "CANCELLED")


async def test_a_voter_that_is_removed_while_it_is_cut_off_comes_back_as_a_learner(
    start_cluster: StartCluster,
) -> None:
    async with start_cluster(slots=0) as cluster, cluster.client("a", "b") as client:
        await client.transfer_leadership("a")

        async def roles() -> dict[str, tuple[str, str]]:
            return {
                one["name"]: (one["role"], one["status"]) for one in (await client.nodes())["nodes"]
            }

        cluster.nodes["c"].signal(signal.SIGSTOP)
        await cluster.until(roles, lambda now: now["c"][1] == "LOST", "c to be lost")
        with pytest.raises(Conflict, match="would lose the quorum"):
            await client.remove_voter("b")
        with pytest.raises(NotFound, match="no node 'x'; there are: a, b, c"):
            await client.add_voter("x")
        await client.remove_voter("c")
        cluster.nodes["c"].signal(signal.SIGCONT)
        await cluster.until(roles, lambda now: now.get("c") == ("learner", "ALIVE"), "c to be back")


async def test_a_declared_rollback_counts_for_nothing_until_it_has_caught_up(
    start_cluster: StartCluster,
) -> None:
    async with start_cluster(slots=0) as cluster:
        a, b, _ = cluster.nodes.values()
        a.kill()
        b.kill()
        local = {"/var/lib/distroml": b.data_dir}
        with Procedure("cluster/backup.md", "Restoring a data directory", cluster, local) as page:
            await page.run("touch")
            await page.start("b", ready=False)
            told = lambda: asyncio.sleep(0, b.log_tail())  # noqa: E731
            await cluster.until(
                told,
                lambda log: "all voters have met; not heard from yet: a\n" in f"{log}\n",
                "b to wait for a",
            )
            a.start(cluster.environ)
            await page.run_until("distroml voter ls", lambda shown: "1 more may fail" in shown)


async def test_a_node_whose_state_differs_stops_and_is_repaired(
    start_cluster: StartCluster,
) -> None:
    async with start_cluster(slots=0, arguments=["--snapshot-entries", "100"]) as cluster:
        b = cluster.nodes["b"]
        async with cluster.client("b") as client:
            jobs = [await client.submit({}) for _ in range(110)]
        await b.stop()
        (path,) = (b.data_dir / "raft").glob("*.snap")
        old = decode_file(path.read_bytes(), str(path))
        state = decode_state(old.blob)
        blob = encode_state(replace(state, jobs=dict(list(state.jobs.items())[1:])))
        path.write_bytes(encode_file(Snapshot.take(old.index, old.term, old.voters, blob)))
        for name in "ac":  # so that each compares at once
            await cluster.nodes[name].stop()
        for node in cluster.nodes.values():
            node.start(cluster.environ)
        assert await ended(cluster, b) == 1
        b.start(cluster.environ)
        assert await ended(cluster, b) == 1
        assert re.search(
            "state of node 'b' differs from that of a, c.* move .*raft away", b.log_tail(1)
        )
        with Procedure(
            "cluster/backup.md",
            "A node that has diverged",
            cluster,
            {"/var/lib/distroml": b.data_dir},
        ) as page:
            await page.run("mv")
            await page.start("b")
        async with cluster.client("b") as client:
            assert (await client.job(jobs[0]["job_id"]))["status"] == "QUEUED"
