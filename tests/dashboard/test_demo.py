"""The demo's static files, in a subfolder of a plain web server.

Where a page lacks its data, record again with ``python -m tests.dashboard.recorder``. If that is not enough, the page asks
with parameters for which ``dashboard/src/demo/respond.ts`` has to compute the answer.
"""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from aiohttp import web
from aiohttp.test_utils import TestServer
from playwright.async_api import expect

from distroml.cli.demo_dashboard.export import export
from distroml.cli.demo_dashboard.files import demo_files
from tests.dashboard.recorder.scenario import FAILED, MAIN, QUEUED, RUNNING
from tests.dashboard.recorder.tour import tour
from tests.dashboard.tab import Tab
from tests.http.node import Api

pytestmark = [
    pytest.mark.dashboard,
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.asyncio(loop_scope="module"),
]

FOLDER = "/some/folder/"
PAGES = Path(__file__).parents[2] / "dashboard/src/shell/Pages.tsx"


@pytest.fixture(scope="module")
def jobs() -> dict[str, str]:
    responses = json.loads(demo_files()["recording.json"])["responses"]
    runs = responses["/api/experiments?limit=1000"]["json"]["runs"]
    return {run["name"]: run["job_id"] for run in runs}


@pytest_asyncio.fixture(loop_scope="module")
async def url(tab: Tab, tmp_path: Path) -> AsyncIterator[str]:
    """Serve the demo and yield its URL. Fail the test if the page requests anything outside its folder."""
    export(demo_files(), tmp_path / "site")
    app, asked = web.Application(), list[str]()
    app.router.add_static(FOLDER, tmp_path / "site")
    tab.page.on("request", lambda request: asked.append(request.url))
    tab.page.on("websocket", lambda socket: asked.append(socket.url))
    async with TestServer(app) as server:
        folder = str(server.make_url(FOLDER))
        yield f"{folder}index.html"
        await tab.page.close()
    assert [one for one in asked if not one.startswith((folder, "blob:", "data:"))] == []


async def test_each_page_and_tab_has_its_data(url: str, jobs: dict[str, str], tab: Tab) -> None:
    problems, visited = list[str](), list[str]()
    elsewhere = tab.page.locator(f"a[href^='http']:not([href^='{url.rpartition('/')[0]}'])")
    tab.page.on(
        "console", lambda line: line.text.startswith("Not recorded") and problems.append(line.text)
    )
    async for address in tour(tab.page, url, jobs, MAIN, FAILED, RUNNING, QUEUED):
        visited.append(address)
        problems += [
            f"{address}: {text}" for text in await tab.page.get_by_role("alert").all_inner_texts()
        ]
        if await elsewhere.or_(tab.button("Sign out")).count():
            problems.append(f"{address} offers what needs the recorded cluster")
    assert problems == []
    pages = set(re.findall(r'\["/(\w+)', PAGES.read_text()))
    assert "pools" in pages
    assert {re.split("[/?]", one)[1] for one in visited} >= pages
    assert f"#/jobs/{jobs[MAIN]}/checkpoints" in visited


@pytest.mark.integration
async def test_demo_is_labelled_as_recorded_and_links_to_the_failures(url: str, tab: Tab) -> None:
    await tab.page.goto(url)
    await expect(tab.page.get_by_role("complementary")).to_contain_text(
        "Recorded data of a real run"
    )
    await tab.shows(FAILED)
    await tab.screenshot("demo")
    await tab.page.get_by_role("link", name="See the job that survived").click()
    await tab.has_status("completed")
    await tab.shows("SIGKILL")
    await tab.screenshot("demo-story")


async def test_the_clock_stands_and_changes_are_refused(
    url: str, jobs: dict[str, str], tab: Tab
) -> None:
    await tab.page.clock.install(time="2100-01-01")
    await tab.page.goto(f"{url}#/datasets")
    await expect(tab.rows("Datasets").first).to_contain_text(re.compile(r" (s|min) ago$"))
    await tab.page.goto(f"{url}#/jobs/{jobs[RUNNING]}")
    await tab.confirm("Pause")
    await expect(tab.alert).to_contain_text("This is a recording")
    await tab.page.goto(f"{url}#/jobs/job-0")
    await expect(tab.alert).to_contain_text("is not part of the recording")


async def test_the_legend_counts_a_script_s_restart_as_the_lanes_draw_it(
    url: str, jobs: dict[str, str], tab: Tab
) -> None:
    await tab.page.goto(f"{url}#/jobs/{jobs[FAILED]}")
    legend = tab.page.get_by_role("list", name="Legend of the timeline")
    named = await legend.get_by_text("recovering").inner_text()
    bars = await tab.page.locator("[data-kind=recovering][title]").all()
    assert len(bars) == 2
    drawn = [seconds_in(await one.get_attribute("title") or "") for one in bars]
    assert seconds_in(named) == pytest.approx(sum(drawn), rel=0.1)


def seconds_in(text: str) -> float:
    number, unit = re.findall(r"([\d.]+) (m?s)", text)[0]
    return float(number) / (1000 if unit == "ms" else 1)


async def test_small_files_are_downloaded_and_weights_are_not(
    url: str, jobs: dict[str, str], tab: Tab
) -> None:
    await tab.page.goto(f"{url}#/jobs/{jobs[FAILED]}/files")
    async with tab.page.expect_download() as download:
        await tab.page.get_by_role("link", name="history.csv").click()
    assert (await download.value).suggested_filename == "history.csv"
    assert (
        (await (await download.value).path()).read_text().startswith("step,loss,accuracy\n1,2.3026")
    )
    await tab.page.goto(f"{url}#/jobs/{jobs[MAIN]}/checkpoints")
    await tab.page.get_by_role("button", name="Download").first.click()
    await tab.page.get_by_role("dialog").get_by_role("link", name="Download").click()
    await expect(tab.alert).to_contain_text("is not part of the recording")
    await tab.screenshot("demo-download")


async def test_the_page_brings_its_own_policy(url: str, tab: Tab) -> None:
    tab.allow("TrustedHTML")
    await tab.page.goto(url)
    assert (
        await tab.page.evaluate("try { document.body.innerHTML = '' } catch (error) { error.name }")
        == "TypeError"
    )


async def test_a_missing_recording_is_named(url: str, tab: Tab, tmp_path: Path) -> None:
    (tmp_path / "site/recording.json").unlink()
    tab.allow("status of 404")
    await tab.page.goto(url)
    await expect(tab.alert).to_contain_text("cannot load recording.json")


async def test_a_cluster_s_dashboard_loads_nothing_of_the_demo(api: Api, tab: Tab) -> None:
    asked: list[str] = []
    tab.page.on("request", lambda request: asked.append(request.url.removeprefix(f"{api.base}/")))
    await tab.page.goto(f"{api.base}/#/datasets")
    await tab.shows("No datasets yet")
    of_the_demo = {name for name, body in demo_files().items() if b"part of the recording" in body}
    assert of_the_demo
    assert of_the_demo.isdisjoint(asked)
