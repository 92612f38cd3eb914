"""Real nodes and a real database."""

import asyncio
import os
import re
import subprocess
import sys

import aiohttp
import pytest

from distroml.errors import Conflict, NotFound, PermissionDenied
from distroml.local_cluster import LocalCluster
from tests.deployments.postgres.server import PASSWORD, WAIT_S
from tests.deployments.tools import ROOT
from tests.warm.client import warm

pytestmark = pytest.mark.timeout(600)

WAITING = {"resources": {"workers": 8}}
ENDLESS = {
    "name": "endless",
    "steps": 10_000_000,
    "resources": {"workers": 1},
    "checkpointing": {"every_n_steps": 50, "keep_last": 2},
    "max_restarts": 100,
}


def flags(server):
    return [
        f"--database-url={server.url}",
        f"--database-password-file={server.password_file}",
        "--snapshot-entries=100",
    ]


async def until(cluster, ask, holds, what):
    return await cluster.until(ask, holds, what, timeout_s=WAIT_S)


async def written(cluster):
    """Wait until no node has anything left to write."""
    headers = {"Authorization": f"Bearer {cluster.token}"} if cluster.token else {}
    done = {"distroml_archive_up 1.0", "distroml_archive_pending_runs 0.0"}

    async def lines():
        async with aiohttp.ClientSession(headers=headers) as http:
            pages = [await (await http.get(f"{url}/metrics")).text() for url in cluster.urls]
        return [set(re.findall(r"^distroml_archive.*", page, re.MULTILINE)) for page in pages]

    await until(cluster, lines, lambda nodes: all(done <= one for one in nodes), "the archive")


async def command(cluster, *words):
    line = [sys.executable, "-c", "from distroml.cli.main import main; raise SystemExit(main())"]
    environ = os.environ | cluster.client_environ
    return await asyncio.to_thread(
        subprocess.check_output, [*line, "archive", *words], env=environ, text=True, timeout=WAIT_S
    )


async def forget(client, job_id):
    await client.cancel(job_id)
    await client.remove(job_id)


async def test_a_run_is_whole_after_follower_leader_and_database_were_killed(server, tmp_path):
    cluster = LocalCluster(tmp_path, **warm(nodes=3, slots=1, arguments=flags(server)))
    async with cluster, cluster.client(timeout_s=WAIT_S) as client:
        job_id = (await client.submit(ENDLESS))["job_id"]

        async def job_when(holds, what):
            return await until(cluster, lambda: client.job(job_id), holds, what)

        async def trains():
            step = (await client.job(job_id))["step"] + 50
            return await job_when(
                lambda job: (job["checkpoints"]["newest_step"] or 0) > step and job["workers"],
                "a checkpoint",
            )

        async def crash(name):
            cluster.nodes[name].power_off()
            cluster.nodes[name].start()
            await cluster.wait_ready(name)

        await until(
            cluster, lambda: client.archived_run(job_id), lambda run: run["metrics"], "rows"
        )
        await crash(min(cluster.nodes.keys() - {await cluster.leader(WAIT_S)}))
        await trains()
        await crash(await cluster.leader(WAIT_S))
        worker = (await trains())["workers"][0]
        server.kill()
        await crash(worker["node"])
        await trains()
        await client.stop(job_id)
        job = await job_when(lambda job: job["outcome"], "the end")
        metrics = await until(
            cluster,
            lambda: client.metrics(job_id, name="loss"),
            lambda found: found["series"][0]["steps"][-1] == job["step"],
            "the last step",
        )
        incidents, checkpoints = await client.incidents(job_id), await client.checkpoints(job_id)
        await client.remove(job_id)
        for _ in range(40):  # enough entries for a snapshot
            await forget(client, (await client.submit(WAITING))["job_id"])
        for name in cluster.nodes:
            await crash(name)
        server.start()
        await written(cluster)

        assert (await client.archived_run(job_id))["result"] == job["result"]
        assert (await client.archived_metrics(job_id, name="loss"))["series"] == metrics["series"]
        assert await client.archived_incidents(job_id) == incidents
        saved = await client.archived_checkpoints(job_id)
        assert saved["checkpoints"][-1] == checkpoints["checkpoints"][-1]
        assert str(job["step"]) in await command(cluster, "metrics", job_id, "--name=loss")
        assert "COMMITTED" in await command(cluster, "checkpoints", job_id)
        assert "STEPS LOST" in await command(cluster, "incidents", job_id)
    await check_tables(server, job, metrics["series"][0]["total"])
    for node in cluster.nodes.values():
        assert not (node.data_dir / "history" / job_id).exists()
        assert PASSWORD not in node.log_path.read_text()


async def check_tables(server, job, points):
    steps = "SELECT count(*), count(DISTINCT step) FROM metrics WHERE name = 'loss'"
    assert await server.ask(steps) == [(points, points)]
    assert await server.ask("SELECT count(*), count(forgotten_at) FROM runs") == [(41, 41)]
    assert await server.ask("SELECT count(*) FROM states WHERE status = 'CANCELLED'") == [41]
    assert await server.ask("SELECT status FROM states WHERE inferred") == []
    assert await server.ask("SELECT count(*) FROM generations") == [job["generation"]]
    assert await server.ask("SELECT count(*) FROM incidents") == [job["incidents"]]
    assert await server.ask("SELECT count(retired_at) > 0 FROM checkpoints") == [True]
    page = (ROOT / "deploy" / "postgres" / "README.md").read_text()
    queries = re.findall(r"```sql\n(.*?)```", page, re.DOTALL)
    assert [bool(await server.ask(query)) for query in queries] == [True] * 3


async def test_only_its_own_project_sees_a_forgotten_run(server, tmp_path):
    cluster = LocalCluster(tmp_path, nodes=1, slots=0, auth=True, arguments=flags(server))
    async with cluster, cluster.client(timeout_s=WAIT_S) as root:

        async def member(**roles):
            made = await root.create_token(f"researcher-{len(roles)}-{min(roles)}", roles)
            return cluster.client(token=made["token"], timeout_s=WAIT_S)

        async def check_hidden(client):
            assert (await client.archived_runs(project="vision"))["runs"] == []
            for call in (client.archived_run, client.archived_metrics, client.erase_run):
                with pytest.raises(NotFound):
                    await call(kept)

        await root.create_project("vision")
        async with await member(vision="admin") as admin:
            kept, erased = [(await admin.submit(WAITING))["job_id"] for _ in range(2)]
            await forget(admin, kept)
            await written(cluster)
            page = await admin.archived_runs(limit=1)
            rest = await admin.archived_runs(cursor=page["next_cursor"])
            assert [run["job_id"] for run in page["runs"] + rest["runs"]] == [erased, kept]
            with pytest.raises(Conflict):
                await admin.erase_run(erased)
            await forget(admin, erased)
            await admin.erase_run(erased)
            assert (await admin.audit())["records"][0]["action"] == "erase-run"
        async with await member(vision="read", default="admin") as reader:
            assert (await reader.archived_run(kept))["forgotten_at"]
            with pytest.raises(PermissionDenied):
                await reader.erase_run(kept)
        async with await member(default="admin") as outsider:
            await check_hidden(outsider)
        await root.remove_project("vision")
        await root.create_project("vision")
        async with await member(vision="admin") as successor:
            await check_hidden(successor)

        assert kept in await command(cluster, "ls", "--forgotten")
        assert "CANCELLED" in await command(cluster, "show", kept)
        await command(cluster, "erase", kept)
        await written(cluster)
    assert await server.ask("SELECT count(*) FROM runs") == [0]
