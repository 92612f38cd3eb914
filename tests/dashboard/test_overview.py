"""The first page: what needs attention, the cluster's figures, and its jobs."""

from __future__ import annotations

import re
import time

import pytest
from msgspec.structs import replace
from playwright.async_api import Locator, expect

from distroml.model.nodes.gpus import GpuState
from tests.dashboard.fleet import add_fleet, condition, run_on
from tests.dashboard.site import Site
from tests.dashboard.tab import MARKUP, Tab
from tests.dashboard.test_nodes import lose
from tests.http.node import Api, metric
from tests.http.routes.test_attention import failed
from tests.http.views import test_diagnosis as harms

pytestmark = [pytest.mark.dashboard, pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


def attention(tab: Tab) -> Locator:
    return tab.page.get_by_role("region", name="Needs attention")


@pytest.mark.integration
async def test_nobody_signs_in_and_an_empty_overview_says_what_to_do(api: Api, tab: Tab) -> None:
    add_fleet(api.node, 0)
    await tab.page.goto(api.base)
    await tab.shows("Nothing needs attention")
    await tab.shows("No jobs yet")
    await tab.shows("Nodes alive3 of 3")
    await expect(tab.button("Sign out")).to_have_count(0)
    await expect(tab.page.get_by_role("link", name="Submit a job")).to_be_visible()
    await tab.screenshot("overview-empty")


async def test_overview_opens_with_what_needs_attention(api: Api, tab: Tab) -> None:
    node = api.node
    add_fleet(node, 6, gpus=8)
    for number in range(23):
        failed(node, f"job-f{number}", 9000 - number, name=f"sweep-{number}", reason=MARKUP)
    reason = "worker 1 on node gpu-2 failed 3 times: RuntimeError: CUDA out of memory"
    failed(node, "job-oom", 600, reason, name="llama-finetune")
    for number, name in enumerate(("resnet-50", "whisper-small")):
        run_on(node, f"gpu-{number + 1}", f"job-{number}", 8, name=name)
        node.history.add(f"job-{number}", metric(420, loss=0.31 + number))
    ranks = node.reports["gpu-2"].report.workers
    still = tuple(replace(one, step_at=time.time() - 2400) for one in ranks)
    harms.reports("gpu-2", workers=still, condition=condition(free_gib=20))(node)
    first, *others = node.state().nodes["gpu-3"].gpus or ()
    broken = replace(first, state=GpuState.QUARANTINED, reason="it failed its probe")
    harms.registered("gpu-3", gpus=(broken, *others))(node)
    lose(api, "gpu-6")

    await tab.page.goto(api.base)
    items = attention(tab).get_by_role("listitem")
    await expect(items).to_contain_text(
        ["CUDA out of memory", MARKUP, "is down", "quarantined", "TiB free", "since step 420"]
    )
    await tab.shows("Needs attention (28)")
    await tab.shows("Nodes alive8 of 91 lost")
    await tab.shows("GPUs in use0 of 401 out of use")
    await tab.screenshot("overview")

    await tab.page.get_by_text("22 more of this kind").click()
    await expect(attention(tab).get_by_role("link", name="All failed jobs")).to_be_visible()
    await attention(tab).get_by_role("combobox").select_option("hour")
    await tab.shows("Needs attention (5)")
    await attention(tab).get_by_role("link", name="Node gpu-6").click()
    await tab.has_status("lost")


async def test_the_address_of_a_project_shows_its_jobs(site: Site, tab: Tab) -> None:
    await tab.sign_in(f"{site.url}/#/?project=vision", site.admin)
    await expect(tab.rows("Recent jobs of vision")).to_have_count(2)
    await tab.shows("No job runs or waits")
    await tab.page.get_by_role("link", name="All projects").click()
    await expect(tab.rows("Active jobs")).to_contain_text(["decoder", "encoder"])


async def test_a_reader_sees_their_project_and_its_workers(site: Site, tab: Tab) -> None:
    main = tab.page.get_by_role("main")
    await tab.sign_in(site.url, await site.token("reviewer", speech="read"))
    await tab.shows("The jobs of your projects were checked")
    await expect(tab.rows("Active jobs")).to_have_count(2)
    await tab.shows("No job has ended yet")
    await expect(main).not_to_contain_text(re.compile("vision|Submit a job"))
    await main.get_by_role("link", name="a", exact=True).first.click()
    await expect(tab.rows("Workers", "decoder")).to_have_count(1)
    await tab.shows("Fullest disk")
