"""Routine procedures in ``docs/cluster``. The nodes have no slots: what ranks do meanwhile is in ``tests/integration``."""

from __future__ import annotations

import asyncio
import re
import shutil
from contextlib import closing
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from distroml.errors import StoreError
from distroml.local_cluster import LocalCluster, free_ports
from distroml.model import trees
from tests.integration.conftest import StartCluster
from tests.node.collector import Collector
from tests.operations.procedures import DOCS, Procedure, ended

pytestmark = pytest.mark.slow

OFFLINE = {
    "PIP_NO_INDEX": "1",
    "PIP_DRY_RUN": "1",
    "PIP_DISABLE_PIP_VERSION_CHECK": "1",
    "PIP_NO_BUILD_ISOLATION": "0",  # 0 turns isolation off
}
CODE = b"print('kept')\n"


def addresses(cluster: LocalCluster) -> dict[str, object]:
    nodes = cluster.nodes.values()
    return {f"gpu-{number}:7101": one.peer_address for number, one in enumerate(nodes, 1)}


def copy_sources(directory: Path) -> None:
    """Copy the files that ``pip install .`` needs into a directory."""
    ignored = shutil.ignore_patterns("__pycache__")
    for name in ("distroml", "wheels"):
        shutil.copytree(DOCS.parent / name, directory / name, ignore=ignored)
    for name in ("pyproject.toml", "constraints.txt", "README.md", "LICENSE"):
        shutil.copy(DOCS.parent / name, directory)


async def submit_code(cluster: LocalCluster) -> str:
    """A job that waits, with code that has copies."""
    (code := cluster.directory / "code").mkdir()
    (code / "train.py").write_bytes(CODE)
    async with cluster.client() as client:
        job = await client.submit(
            {"script": "python train.py", "code": await client.upload_code(code)}
        )
    return str(job["job_id"])


def holders(cluster: LocalCluster) -> set[str]:
    blob = f"blobs/{trees.name_of(CODE)}"
    return {name for name, node in cluster.nodes.items() if (node.store_dir / blob).exists()}


async def assert_votes(cluster: LocalCluster, name: str, job_id: str) -> None:
    """Check that a node knows the earlier job, and that it accepts a new one with only one other voter of three."""

    async def counts() -> bool:
        async with aiohttp.request(
            "GET", f"{cluster.nodes[name].url}/ready?leader=optional"
        ) as got:
            return got.ok

    await cluster.until(counts, bool, f"the vote of {name} to count")
    await cluster.nodes["a"].stop()
    async with cluster.client(name) as client:
        assert (await client.job(job_id))["status"] == "QUEUED"
        await client.submit({})


async def status_of(cluster: LocalCluster, name: str) -> str:
    async with cluster.client(name) as client:
        return next(
            str(one["status"]) for one in (await client.nodes())["nodes"] if one["name"] == name
        )


async def test_moving_a_voter(start_cluster: StartCluster, tmp_path: Path) -> None:
    async with start_cluster(slots=0) as cluster:
        job_id, b = await submit_code(cluster), cluster.nodes["b"]
        local = addresses(cluster) | {"gpu-9:7101": f"127.0.0.1:{free_ports(1)[0]}", "PID": b.pid}
        local |= {"/var/lib/distroml": b.data_dir, "/mnt/gpu-9": tmp_path}
        with Procedure("../distroml/node/README.md", "Moving a voter", cluster, local) as page:
            await page.run("kill")
            assert await ended(cluster, b) == 0
            await page.run("cp")
            shutil.rmtree(b.data_dir)
            await page.start("b", ready=False)
            for name in ("a", "c"):
                await cluster.nodes[name].stop()
                await page.start(name)
        await assert_votes(cluster, "b", job_id)


async def test_replacing_a_lost_voter(start_cluster: StartCluster) -> None:
    async with start_cluster(slots=0) as cluster:
        job_id, b = await submit_code(cluster), cluster.nodes["b"]
        b.kill()
        shutil.rmtree(b.data_dir)
        with Procedure(
            "cluster/operate.md", "Replacing a lost voter", cluster, addresses(cluster)
        ) as page:
            await page.start("b")
            assert re.search(r"(?m)^b .*ALIVE", await page.run(DISTROML_URL=b.url))
        await assert_votes(cluster, "b", job_id)


async def test_adding_hosts_and_stopping_a_node(start_cluster: StartCluster) -> None:
    async with start_cluster(slots=0) as cluster:
        job_id, d = await submit_code(cluster), cluster.add("d")
        with Procedure("cluster/operate.md", "Adding hosts", cluster, addresses(cluster)) as page:
            await page.start("d")
            assert re.search(r"(?m)^d .*ALIVE", await page.run(DISTROML_URL=d.url))
        async with cluster.client("d") as client:
            assert (await client.job(job_id))["status"] == "QUEUED"
        with Procedure("cluster/operate.md", "Stopping a node", cluster, {"PID": d.pid}) as page:
            await page.run("kill")
            assert await ended(cluster, d) == 0
            assert re.search(r"(?m)^d .*LEFT", await page.run())


async def test_taking_a_node_out(start_cluster: StartCluster) -> None:
    async with start_cluster(slots=0) as cluster:
        await submit_code(cluster)
        node = cluster.nodes[min(holders(cluster))]
        local = {"NODE": node.name, "PID": node.pid}
        with Procedure("cluster/operate.md", "For maintenance", cluster, local) as page:
            await page.run("distroml drain")
            await page.run("kill")
            await ended(cluster, node)
            await page.start(node.name)
            assert await status_of(cluster, node.name) == "DRAINING"
            await page.run(DISTROML_URL=node.url)
            assert await status_of(cluster, node.name) == "ALIVE"

        leader = cluster.nodes[await cluster.leader()]
        local |= {"PID": node.pid, "http://LEADER:8101": leader.url}
        with Procedure("cluster/operate.md", "Permanently", cluster, local) as page:
            await page.run("distroml drain")
            await page.run_until(
                "curl", lambda said: [float(one) for one in said.split()[1::2]] == [0, 0]
            )
            assert holders(cluster) >= cluster.nodes.keys() - {node.name}
            await page.run("kill")
            assert await ended(cluster, node) == 0


async def test_a_replaced_disk_for_checkpoints(start_cluster: StartCluster, tmp_path: Path) -> None:
    async with start_cluster(nodes=2, slots=0) as cluster:
        b = cluster.nodes["b"]
        await b.stop()
        b.store_dir = tmp_path / "disk"
        b.arguments += ["--store-dir", str(b.store_dir)]
        b.start()
        await cluster.wait_ready()
        await submit_code(cluster)
        await b.stop()
        shutil.rmtree(b.store_dir)
        b.start()
        assert await ended(cluster, b) == 2
        local = {"/var/lib/distroml": b.data_dir, "/mnt/checkpoints": b.store_dir}
        with Procedure(
            "../distroml/node/README.md", "A replaced disk for checkpoints", cluster, local
        ) as page:
            await page.run("rm")
            await page.start("b")
        await cluster.until(
            lambda: asyncio.to_thread(holders, cluster), {"a", "b"}.__eq__, "b to be given copies"
        )


async def test_names_of_the_api(start_cluster: StartCluster) -> None:
    async with start_cluster(nodes=1, slots=0) as cluster:

        async def status(host: str) -> int:
            url = f"{cluster.urls[0]}/api/jobs"
            async with aiohttp.request("GET", url, headers={"Host": host}) as response:
                return response.status

        assert await status("lb.example") == 421
        await cluster.nodes["a"].stop()
        with Procedure("cluster/deploy.md", "Names of the API", cluster) as page:
            await page.start("a")
        assert [await status(f"{one}.example") for one in ("lb", "train", "x")] == [200, 200, 421]


async def test_object_stores(start_cluster: StartCluster, tmp_path: Path) -> None:
    (keys := tmp_path / "s3").touch(0o600)
    keys.write_text("[default]\naws_access_key_id = ours\naws_secret_access_key = secret\n")
    signatures = []

    async def refuse(request: web.BaseRequest) -> web.Response:
        signatures.append(request.headers["Authorization"])
        return web.Response(status=403)

    async with start_cluster(nodes=1, slots=0) as cluster, RawTestServer(refuse) as server:
        await cluster.nodes["a"].stop()
        local = {"https://minio.example:9000": server.make_url(""), "/etc/distroml/s3": keys}
        with Procedure("cluster/deploy.md", "Object stores", cluster, local) as page:
            await page.start("a")
        async with cluster.client() as client:
            with pytest.raises(StoreError, match="do not allow it"):
                await client.import_checkpoints("s3://bucket/runs")
        assert "Credential=ours/" in signatures[0]


async def test_traces(start_cluster: StartCluster) -> None:
    async with start_cluster(nodes=1, slots=0) as cluster:
        with closing(Collector()) as collector:
            local = {
                "http://collector:4318": collector.url,
                "https://collector:4318": collector.url,
            }
            await cluster.nodes["a"].stop()
            copy_sources(cluster.directory)
            with Procedure("cluster/monitoring.md", "Traces", cluster, local) as page:
                assert "opentelemetry" in await page.run("pip install", **OFFLINE)
                for _ in range(2):
                    collector.requests.clear()
                    node = await page.start("a")
                    async with cluster.client() as client:
                        await client.submit({})
                    await node.stop()  # which sends what is left
                    assert collector.spans


async def test_without_torch(tmp_path: Path) -> None:
    """pip resolves it against what is installed here; ``tests/test_packaging.py`` looks into the wheel."""
    copy_sources(tmp_path)
    with Procedure("cluster/deploy.md", "Without torch", LocalCluster(tmp_path)) as page:
        said = await page.run(**OFFLINE)
    assert re.search(r"Would install distroml.client", said)
    assert "torch" not in said.replace(str(tmp_path), "")
