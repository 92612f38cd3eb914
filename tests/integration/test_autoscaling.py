"""A pool of real nodes grows for a queue, over a change of leader, and shrinks without the loss of a step."""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from bench.health.flips import FAULTY, FLIPS, Flips
from distroml.deploy.local_provider import LocalHosts
from tests.integration.conftest import StartCluster
from tests.integration.jobs import endless_spec, long_spec, until_status, until_step
from tests.operations.procedures import DOCS, Procedure

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

WAIT_S = 120.0
_SLOW_TO_ANSWER = """
{python} -m distroml.deploy.local_provider --directory {directory} "$1" > {directory}/answer-$$ || exit
while [ "$1" = create ] && [ -e {directory}/hold ]; do sleep 0.1; done
cat {directory}/answer-$$
"""


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[LocalHosts]:
    (directory := tmp_path / "distroml" / "burst").mkdir(parents=True)
    hosts = LocalHosts(directory, (), None)
    yield hosts
    (tmp_path / "hold").unlink(missing_ok=True)
    for name in hosts.names():
        print((directory / name / "node.log").read_text()[-3000:])
    hosts.terminate(hosts.names())


async def test_a_pool_grows_and_shrinks(
    start_cluster: StartCluster, hosts: LocalHosts, tmp_path: Path
) -> None:
    script = _SLOW_TO_ANSWER.format(directory=tmp_path, python=sys.executable)
    command = shlex.join(["sh", "-c", script, "sh"])
    (tmp_path / "hold").touch()
    async with (
        start_cluster(nodes=3, slots=0, arguments=["--provider-command", command]) as cluster,
        cluster.client() as client,
    ):

        async def until_hosts(count: int, status: str) -> list[str]:
            async def both() -> tuple[Any, list[str]]:
                return (await client.pool("burst"))["hosts"], hosts.names()

            def holds(seen: tuple[Any, list[str]]) -> bool:
                wanted = dict.fromkeys(seen[1], status)
                return len(wanted) == count and {h["name"]: h["status"] for h in seen[0]} == wanted

            seen = await cluster.until(both, holds, f"{count} hosts {status}", timeout_s=WAIT_S)
            return list(seen[1])

        async def steps_of(job_id: str) -> list[int]:
            found = await client.metrics(job_id, name="loss", max_points=5000)
            return list(found["series"][0]["steps"])

        short = (await client.submit(long_spec(steps=40, workers=2, every=10)))["job_id"]
        long = (await client.submit(endless_spec(workers=1)))["job_id"]
        await client.submit(long_spec(steps=1, workers=5))
        await client.set_pool("burst", max_hosts=4, slots=1, grow_after_s=1, idle_after_s=3)

        # The leader dies after the provider has acted, and before it hears of that.
        requested = await until_hosts(3, "REQUESTED")
        cluster.nodes[await cluster.leader()].kill()
        (tmp_path / "hold").unlink()
        await until_step(cluster, client, long, 5, WAIT_S)
        await until_status(cluster, client, short, "COMPLETED", timeout_s=WAIT_S)

        [kept] = await until_hosts(1, "RUNNING")
        assert kept in requested
        job = await client.job(long)
        assert (job["generation"], job["workers"][0]["node"]) == (1, kept)

        # A drained host is replaced, and its rank moves at a step boundary.
        await client.drain(kept)
        await cluster.until(
            lambda: client.job(long), lambda job: job["generation"] == 2, "a move", timeout_s=WAIT_S
        )
        assert await until_hosts(1, "RUNNING") != [kept]
        await client.stop(long)
        job = await until_status(cluster, client, long, "CANCELLED", timeout_s=WAIT_S)
        incidents = (await client.incidents(long))["incidents"]
        assert (job["restarts"], [one["steps_lost"] for one in incidents]) == (0, [0])

        await until_hosts(0, "RUNNING")
        assert [one["name"] for one in (await client.nodes())["nodes"]] == ["a", "b", "c"]
        for job_id, steps in ((short, 40), (long, job["step"])):
            assert (await client.verify_checkpoint(job_id, steps))["ok"]
            assert await steps_of(job_id) == list(range(1, steps + 1))
        [missing] = (await client.forecast())["missing"]
        assert (missing["outlook"], missing["slots"]) == ("unservable", 5)


async def test_a_pool_replaces_a_host_that_flips_bits(
    start_cluster: StartCluster, hosts: LocalHosts, tmp_path: Path
) -> None:
    provider = [sys.executable, "-m", "distroml.deploy.local_provider", "--directory", tmp_path]
    arguments = ["--provider-command", shlex.join(map(str, provider))]
    (tmp_path / FLIPS).write_bytes(msgspec.json.encode(Flips("activations", is_periodic=False)))
    spec = endless_spec(workers=2) | {
        "entrypoint": "bench.health.adapter:Flipping",
        "model_options": {"directory": str(tmp_path)},
        "health": {"audit_every_n_steps": 1},
    }
    async with (
        start_cluster(nodes=2, slots=0, arguments=arguments) as cluster,
        cluster.client() as client,
    ):
        await client.set_pool("burst", max_hosts=3, slots=1, grow_after_s=1, idle_after_s=3)
        job_id = (await client.submit(spec))["job_id"]
        await until_step(cluster, client, job_id, 5, WAIT_S)
        faulty = os.readlink(tmp_path / FAULTY)
        await cluster.until(
            lambda: client.pool("burst"),
            lambda _: faulty not in hosts.names(),
            "the faulty host to be terminated",
            timeout_s=WAIT_S,
        )
        job = await client.job(job_id)
        assert (job["status"], job["restarts"], len(hosts.names())) == ("RUNNING", 0, 2)


async def test_the_commands_of_the_manual(
    start_cluster: StartCluster, hosts: LocalHosts, tmp_path: Path
) -> None:
    async with start_cluster(nodes=1, slots=0) as cluster:
        shutil.copytree(DOCS.parent / "examples", cluster.directory / "examples")
        await cluster.nodes["a"].stop()
        local = {
            "127.0.0.1:7101": cluster.nodes["a"].peer_address,
            "/tmp/hosts": tmp_path,
            "python": sys.executable,
            "&": "",
        }
        with Procedure("cluster/monitoring.md", "Try it on one machine", cluster, local) as page:
            await page.start("a")
            await page.run("distroml pool set")
            assert "COMPLETED" in await page.run("distroml submit")
            shown = await page.run("distroml pool show")
        assert len(hosts.names()) == 2
        assert all(name in shown for name in hosts.names())
        with Procedure("cluster/monitoring.md", "Pools", cluster) as page:
            _, listed, _ = await page.run_rest()
        assert "a100" in listed
