"""Notices on real nodes: a script is told its deadline on all ranks, has that time, and no more."""

from __future__ import annotations

import asyncio
import signal
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from distroml.client import AsyncClient
from distroml.local_cluster import LocalCluster
from tests.integration.conftest import StartCluster
from tests.integration.jobs import SLOW_NODES, until_status
from tests.node.notices.stand_in import SPOT, Metadata, serving
from tests.operations.procedures import Procedure

pytestmark = pytest.mark.slow

SAVES_UNTIL_TOLD = """
import os, pathlib, signal, sys, time
import distroml

def save(*_):
    print(start, "has", distroml.time_left())
    while not pathlib.Path(sys.argv[1], start).exists():
        time.sleep(0.05)
    pathlib.Path("state.bin").write_text(start)
    sys.exit()

start, state = os.environ["TORCHELASTIC_RESTART_COUNT"], pathlib.Path("state.bin")
signal.signal(signal.SIGTERM, save)
print(start, "found", state.read_text() if state.exists() else "nothing", distroml.time_left())
time.sleep(170)
"""


class Script:
    """A job whose saves last until the test lets them end."""

    def __init__(self, cluster: LocalCluster, client: AsyncClient, folder: Path) -> None:
        self.cluster, self.client, self.folder, self.id = cluster, client, folder, ""

    async def submit(self, workers: int) -> None:
        (code := self.folder / "code").mkdir()
        (code / "train.py").write_text(SAVES_UNTIL_TOLD)
        spec = {
            "script": f"python train.py {self.folder}",
            "code": await self.client.upload_code(code),
            "resources": {"workers": workers},
            "standby": False,
        }
        self.id = (await self.client.submit(spec))["job_id"]

    async def says(self, beginning: str, ranks: int = 1) -> list[str]:
        async def ask() -> list[str]:
            lines = [one["line"] for one in (await self.client.logs(self.id))["lines"]]
            return [line.removeprefix(beginning) for line in lines if line.startswith(beginning)]

        return await self.cluster.until(ask, lambda got: len(got) >= ranks, beginning, timeout_s=60)

    async def is_told(self, start: int, ranks: int = 1) -> list[float]:
        return [float(one) for one in await self.says(f"{start} has ", ranks)]

    def ends_save(self, start: int) -> None:
        (self.folder / str(start)).touch()


async def test_spot_notice_by_drain_command(start_cluster: StartCluster, tmp_path: Path) -> None:
    cluster_of = start_cluster(nodes=2, learners=2, slots=[0, 0, 1, 1], arguments=SLOW_NODES)
    async with cluster_of as cluster, cluster.client() as client:
        script = Script(cluster, client, tmp_path)
        await script.submit(workers=2)
        assert await script.says("0 found ", 2) == ["nothing None"] * 2
        with Procedure("cluster/monitoring.md", "By command", cluster, {"NODE": "l1"}) as page:
            await page.run("distroml drain NODE --deadline")
            assert all(30 < left_s <= 108 for left_s in await script.is_told(0, 2))
            await client.transfer_leadership(None)
            script.ends_save(0)
            await until_status(cluster, client, script.id, "RECOVERING")
            await page.run("distroml drain NODE --undo")
        assert await script.says("1 found ", 2) == ["0 None"] * 2
        await client.drain("l2", deadline_s=3600)
        await script.is_told(1, 2)
        await client.drain("l2", deadline_s=1)
        job = await until_status(cluster, client, script.id, "RECOVERING")
        assert job["restarts"] == 0


async def test_spot_notice_by_file_and_by_signal(
    start_cluster: StartCluster, tmp_path: Path
) -> None:
    flags = ["--stop-deadline-s", "600", *SLOW_NODES]
    async with start_cluster(nodes=1, slots=1, arguments=flags) as cluster:
        node, local = cluster.nodes["a"], {"/run/distroml/notice": tmp_path / "notice"}
        await node.stop()
        async with cluster.client() as client:
            script = Script(cluster, client, tmp_path)
            with Procedure("cluster/monitoring.md", "By file", cluster, local) as page:
                await page.start("a")
                await script.submit(workers=1)
                await script.says("0 found ")
                await page.run("echo 120")
                assert 30 < (await script.is_told(0))[0] <= 108
                script.ends_save(0)
                await page.run("rm")
            assert await script.says("1 found ") == ["0 None"]
            node.signal(signal.SIGTERM)
            assert 108 < (await script.is_told(1))[0] <= 540
            script.ends_save(1)
            assert await node.stop() == 0
            node.start(cluster.environ)
            await cluster.wait_ready("a")
            assert await script.says("2 found ") == ["1 None"]
            script.ends_save(2)


async def test_spot_notice_from_cloud_metadata(start_cluster: StartCluster, tmp_path: Path) -> None:
    file, metadata = tmp_path / "notice", Metadata("aws")
    cluster_of = start_cluster(nodes=1, slots=1, arguments=[f"--notice-file={file}", *SLOW_NODES])
    async with cluster_of as cluster, cluster.client() as client:
        script = Script(cluster, client, tmp_path)
        await script.submit(workers=1)
        await script.says("0 found ")
        with serving(metadata) as url:
            local = {"http://169.254.169.254": url, "/run/distroml/notice": file}
            with Procedure("cluster/monitoring.md", "From a cloud", cluster, local) as page:
                arguments = page.take("python -m").split()[1:]
            copier = await asyncio.create_subprocess_exec(sys.executable, *arguments)
            try:
                at = datetime.now(UTC) + timedelta(seconds=120)
                metadata.answers[SPOT] = {"action": "terminate", "time": f"{at:%FT%TZ}"}
                assert 30 < (await script.is_told(0))[0] <= 108
                script.ends_save(0)
                del metadata.answers[SPOT]
                assert await script.says("1 found ") == ["0 None"]
                script.ends_save(1)
            finally:
                copier.kill()
                await copier.wait()
