"""A run is watched at three real nodes, while the one that serves the page dies."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from playwright.async_api import expect

from distroml.local_cluster import LocalCluster
from tests.dashboard.tab import Tab
from tests.integration.jobs import endless_spec
from tests.warm.client import warm

pytestmark = [
    pytest.mark.dashboard,
    pytest.mark.slow,
    pytest.mark.timeout(360),
    pytest.mark.asyncio(loop_scope="module"),
]


async def test_the_page_offers_another_node_which_tells_of_the_loss(
    tab: Tab, tmp_path: Path
) -> None:
    async with (
        LocalCluster(tmp_path / "nodes", **warm(nodes=3, slots=2)) as cluster,
        cluster.client() as client,
        tab.page,
    ):
        job_id = (await client.submit(endless_spec(workers=4)))["job_id"]
        job = await cluster.until(
            lambda: client.job(job_id), lambda job: job["step"] > 0, "the first step", timeout_s=120
        )
        serving = cluster.nodes[job["workers"][0]["node"]]
        await tab.page.goto(f"{serving.url}/#/jobs/{job_id}")
        await tab.has_status("running")
        await expect(tab.page.get_by_role("status").first).to_have_text("live")
        await expect(tab.page.get_by_role("region", name="Timeline")).to_be_visible()

        tab.allow("net::ERR_", "WebSocket connection")
        serving.power_off()
        await expect(tab.alert).to_have_text("The node does not respond.")
        await tab.shows("was last updated")
        await tab.shows("What the job has done since is not known here")
        await tab.has_status("running")
        await tab.screenshot("node-has-died")

        other = next(one for one in cluster.nodes.values() if one is not serving)
        await (
            tab.page.get_by_role("banner").get_by_role("link", name=other.name, exact=True).click()
        )
        await expect(tab.page).to_have_url(f"{other.url}/#/jobs/{job_id}")
        await tab.shows(re.compile(rf"Host {serving.name}, with ranks? [-\d, ]+, was lost"))
        await tab.has_status("running")
        await tab.screenshot("node-was-lost")
        await tab.confirm("Cancel")
        await tab.has_status("cancelled")
