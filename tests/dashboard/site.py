"""A real node with accounts, which runs real scripts."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any

import aiohttp
import pytest
import pytest_asyncio
from playwright.async_api import Browser

from distroml.local_cluster import LocalCluster
from tests.dashboard.tab import MARKUP, WAIT_S
from tests.warm.client import warm

SCRIPT = """
import math, pathlib, signal, sys

lr = float(sys.argv[2])
for step in range(1, 61):
    loss = 0.1 + 2 * math.exp(-lr * step) + 0.03 * math.sin(step / lr)
    print(f"step={step} loss={loss:.4f} accuracy={1 - loss / 2.3:.4f}", flush=True)
pathlib.Path("model.txt").write_text("weights")
if "--stay" in sys.argv:
    signal.pause()
"""


@dataclass
class Site:
    """A node, as its administrator uses it beside the browser."""

    url: str
    admin: str
    code: str
    jobs: dict[str, str] = field(default_factory=dict)

    async def call(self, method: str, path: str, body: object = None, *, token: str = "") -> Any:
        headers = {"Authorization": f"Bearer {token or self.admin}"}
        async with aiohttp.request(
            method, self.url + path, json=body, headers=headers, raise_for_status=True
        ) as response:
            return await response.json()

    async def token(self, name: str, **roles: str) -> str:
        return (await self.call("POST", "/api/tokens", {"name": name, "roles": roles}))["token"]

    async def submit(self, name: str, project: str, arguments: str, **more: Any) -> None:
        spec = {"name": name, "project": project, "script": f"python train.py {arguments}"}
        spec |= {"code": self.code, "standby": False, "resources": {"workers": 1}, **more}
        self.jobs[name] = (await self.call("POST", "/api/jobs", spec))["job_id"]

    def page_of(self, job: str) -> str:
        return f"{self.url}/#/jobs/{self.jobs[job]}"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(browser: Browser, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Site]:
    """Project vision has two finished runs; in speech one job runs, and one waits for the quota."""
    folder, code = tmp_path_factory.mktemp("node"), tmp_path_factory.mktemp("code")
    (code / "train.py").write_text(SCRIPT)
    async with (
        LocalCluster(folder, **warm(nodes=1, slots=4, auth=True)) as cluster,
        cluster.client() as client,
    ):
        site = Site(cluster.urls[0], cluster.token, await client.upload_code(code))
        await site.call(
            "POST",
            "/api/projects",
            {
                "name": "vision",
                "description": "Image models",
                "quota": {"slots": 3, "stored_bytes": 10**10},
            },
        )
        await site.call("POST", "/api/projects", {"name": "speech", "quota": {"running_jobs": 1}})
        await site.submit("slow", "vision", "--lr 0.03", group="sweep", tags={"data": "v2"})
        await site.submit("fast", "vision", "--lr 0.1", tags={"note": MARKUP}, notes=MARKUP)
        await site.submit("decoder", "speech", "--lr 0.1 --stay")
        await site.submit("encoder", "speech", "--lr 0.1 --stay")
        for name in ("slow", "fast"):
            assert (await client.wait(site.jobs[name], WAIT_S))["status"] == "COMPLETED"
        yield site
