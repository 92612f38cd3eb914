"""Runs ``code/train.py`` as a job that a test disturbs, and without ``distroml.steps`` under torchrun."""

import asyncio
import os
import re
import shutil
import signal
from pathlib import Path
from unittest import mock

from tests.scripts.runs import ENVIRONMENT, PATIENCE_S, Run, torchrun
from tests.suite.references import file_for, kept

CODE = Path(__file__).with_name("code")


async def digest_under_torchrun(words, ranks, directory, **variables):
    async def compute():
        command = [f"--nproc-per-node={ranks}", "train.py", *words.split(), "--plain"]
        with mock.patch.dict(os.environ, variables):
            output = await asyncio.to_thread(torchrun, shutil.copytree(CODE, directory), *command)
        found = re.search(r"digest (\w+)", output)
        assert found, output
        return {"digest": found[1]}

    file = file_for("steps", words, str(ranks), (CODE / "train.py").read_text())
    return (await kept(file, compute))["digest"]


class Steps(Run):
    """Its script waits after the last step that ``allow`` has named. ``gate`` is the folder that both share."""

    @classmethod
    async def start(cls, cluster, client, words, ranks, allowed, spares=0, **variables):
        shared = cluster.directory / "shared"
        shared.mkdir()
        (shared / "steps").touch()
        run = cls(cluster, client, "", shared)
        run.allow(allowed)
        spec = {
            "script": f"python train.py {words}",
            "code": await client.upload_code(CODE),
            "resources": {"workers": ranks, "nodes": 2, "spares": spares},
            "env": {**ENVIRONMENT, "SHARED": str(shared), **variables},
            "max_restarts": 20,
        }
        run.job_id = (await client.submit(spec))["job_id"]
        return run

    @property
    def made(self):
        """The numbers of the steps whose body rank 0 has come to the end of, with repetitions."""
        return [int(one) for one in (self.gate / "steps").read_text().split()]

    def allow(self, step):
        (self.gate / "next").write_text(str(step))
        (self.gate / "next").replace(self.gate / "allowed")

    async def until_step(self, step, after=0):
        """Wait for this step or a later one, beyond the first ``after`` of ``made``."""
        async with asyncio.timeout(PATIENCE_S):
            while max(self.made[after:], default=0) < step:
                job = await self.client.job(self.job_id)
                assert job["finished_at"] is None, (job["reason"], await self.output())
                await asyncio.sleep(0.02)

    async def until_protection(self, text):
        async def ask():
            output = await self.output()
            assert "takes no snapshots" not in output, output
            return (await self.client.job(self.job_id))["protection"]

        return await self._until(ask, lambda one: one and text in one["reason"], text)

    async def until_resumed(self, times):
        async def ask():
            output = await self.output()
            assert "cannot load" not in output, output
            assert "its own state" not in output, output
            return await self.client.job(self.job_id)

        await self._until(
            ask, lambda job: job["restarts"] >= times and job["status"] == "RUNNING", "a restart"
        )

    async def kill(self, what, rank):
        """Kill a rank's script, its worker, or its node, which then comes back without its memory."""
        worker = (await self.workers())[rank]
        if what == "node":
            node = self.cluster.nodes[worker["node"]]
            node.power_off()
            node.start()
        else:
            os.kill(worker["pid" if what == "script" else "worker_pid"], signal.SIGKILL)

    async def digest(self):
        self.allow(10**9)
        job = await self.client.wait(self.job_id, PATIENCE_S)
        assert job["status"] == "COMPLETED", (job["reason"], await self.output())
        await self.until_printed("digest")
        return re.findall(r"digest (\w+)", await self.output())[-1]
