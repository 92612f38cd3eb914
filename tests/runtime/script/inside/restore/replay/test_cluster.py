"""An unmodified Trainer script with ``in_place`` on real nodes: a death, a drain and a lost node leave the files of a calm run under torchrun."""

import asyncio
import hashlib
import os
import signal
from pathlib import Path

import pytest

from distroml.local_cluster import LocalCluster
from tests.integration.jobs import SLOW_NODES
from tests.runtime.script.test_jobs import Script
from tests.scripts.runs import torchrun
from tests.warm.client import warm

pytestmark = pytest.mark.slow

SCRIPT = Path(__file__).with_name("trainer_script.py")
TIMEOUT_S = 400
HOLDS = ("1-saved-4", "1-10", "0-saved-16")


class Held(Script):
    """A job whose script waits at the places that have a file in ``holds``."""

    async def start(self, holds: Path, **fields):
        self.holds = holds
        await self.submit(SCRIPT.read_text(), env={"HOLDS": str(holds)}, standby=False, **fields)

    async def until(self, holds, what):
        def has_come(job):
            assert job["status"] != "FAILED", job["reason"]
            return holds(job)

        ask = lambda: self.client.job(self.id)  # noqa: E731
        return await self.cluster.until(ask, has_come, what, timeout_s=TIMEOUT_S)

    async def at(self, place: str) -> int:
        """The pid of the rank that waits there."""
        found = await self.cluster.until(
            lambda: self.lines(f"holds {place} as "), bool, place, timeout_s=TIMEOUT_S
        )
        return int(found[0])

    async def node_of(self, rank: int) -> str:
        workers = (await self.client.job(self.id))["workers"]
        return next(one["node"] for one in workers if one["rank"] == rank)

    async def release(self, place: str, generation: int) -> None:
        await self.until(lambda job: job["generation"] == generation, f"generation {generation}")
        (self.holds / place).unlink()

    async def saves(self) -> dict[str, str]:
        """Nodes share no disk, so rank 0 cannot delete the shares of old saves that other nodes have."""
        await self.until(lambda job: job["status"] == "COMPLETED", "its end")
        paths = [one["path"] for one in (await self.client.files(self.id))["files"]]
        whole = {os.path.dirname(path) for path in paths if "rng_state_1" not in path}
        digests = {}
        for path in paths:
            if os.path.dirname(path) in whole and not path.startswith(".set-aside"):
                await self.client.download_file(self.id, path, target := self.code.parent / "file")
                digests[path] = hashlib.sha256(target.read_bytes()).hexdigest()
        return digests


def saves_under_torchrun(folder: Path) -> dict[str, str]:
    folder.mkdir()
    output = torchrun(folder, str(SCRIPT))
    assert (folder / "final").exists(), output
    files = filter(Path.is_file, folder.rglob("*"))
    return {
        str(one.relative_to(folder)): hashlib.sha256(one.read_bytes()).hexdigest() for one in files
    }


@pytest.mark.timeout(6 * TIMEOUT_S)
async def test_no_step_and_no_file_is_lost(tmp_path):
    for name in ("code", "holds"):
        (tmp_path / name).mkdir()
    expected = await asyncio.to_thread(saves_under_torchrun, tmp_path / "calm")
    assert {path.split("/")[1] for path in expected if path.startswith("out/")} == {
        f"checkpoint-{step}" for step in (12, 16, 20)
    }
    options = warm(nodes=3, slots=1, arguments=SLOW_NODES)
    async with LocalCluster(tmp_path / "cluster", **options) as cluster, cluster.client() as client:
        job = Held(cluster, client, tmp_path / "code")
        for place in HOLDS:
            (tmp_path / "holds" / place).touch()
        resumes = "--resume_from_checkpoint out/checkpoint-*"
        await job.start(
            tmp_path / "holds", workers=2, in_place=True, on_restart=resumes, hang_limit_s=600
        )
        os.kill(await job.at("1-saved-4"), signal.SIGKILL)
        await job.release("1-saved-4", 2)

        await job.at("1-10")
        await client.drain(drained := await job.node_of(1))
        await job.release("1-10", 3)
        await job.at("0-saved-16")
        assert await job.node_of(1) != drained
        await client.drain(drained, undo=True)

        # It takes a finished save along, and its successor begins by deleting the others.
        cluster.nodes[await job.node_of(0)].power_off()
        await job.release("0-saved-16", 4)

        assert await job.saves() == expected
        assert [one["steps_lost"] for one in await job.incidents()] == [0, 0, 0]
        said = "\n".join(await job.lines("distroml: "))
        assert "all ranks restart" not in said
        assert "on_restart" not in said
