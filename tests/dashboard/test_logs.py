"""The log of a job in Chromium."""

from __future__ import annotations

import re
import time

import pytest
from playwright.async_api import Locator, expect

from distroml.http.services import LogLine
from distroml.http.views.jobs import timestamp
from distroml.model import Cause, FailureKind
from distroml.model.commands import FailGeneration
from distroml.runtime.history.storage.limits import HistoryLimits
from tests.dashboard.site import Site
from tests.dashboard.tab import MARKUP, Tab
from tests.http.node import Api, log_line

pytestmark = [pytest.mark.dashboard, pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

T0 = 1_767_268_800.0
TRACEBACK = (
    "\x1b[33mWARNING\x1b[0m gradient norm 48.2 is above the limit; clipped",
    "Traceback (most recent call last):",
    '  File "train.py", line 88, in \x1b[35mstep\x1b[0m',
    "    loss.backward()",
    "\x1b[1;31mtorch.OutOfMemoryError\x1b[0m: CUDA out of memory. Tried to allocate 2.00 GiB. GPU 0 has a total "
    "capacity of 79.15 GiB of which 1.12 GiB is free. Of the allocated memory 76.20 GiB is allocated by PyTorch.",
)


def steps(start: int, end: int, generation: int = 1) -> list[LogLine]:
    return [
        LogLine(
            generation=generation,
            rank=step % 20,
            at=T0 + step,
            line=f"\x1b[32mINFO\x1b[0m step={step} loss={9 / (step + 4):.4f} lr=3.0e-04",
        )
        for step in range(start, end)
    ]


def running(api: Api, *lines: LogLine) -> str:
    job_id = api.node.submit(name="resnet-152", resources={"workers": 20})
    api.node.run(job_id)
    api.node.history.add(job_id, *lines)
    return job_id


def log(tab: Tab) -> Locator:
    return tab.page.get_by_role("log")


def step(tab: Tab, number: int) -> Locator:
    return log(tab).get_by_text(f"step={number} ")


def current(tab: Tab) -> Locator:
    return log(tab).locator("[aria-current]")


@pytest.mark.integration
async def test_lines_come_as_text_for_all_ranks_or_one(api: Api, tab: Tab) -> None:
    job_id = running(api)
    await tab.page.goto(f"{api.base}/#/jobs/{job_id}/logs")
    await tab.shows("The job has written no output yet")
    api.node.history.add(job_id, log_line(f"10%\r\x1b[31m{MARKUP}\u202e"), log_line("other", 19))
    await tab.shows(f"[0] {MARKUP}\ufffd")
    await tab.field("Rank").select_option("Rank 19")
    await expect(log(tab)).not_to_contain_text("[0]")
    await expect(log(tab)).to_contain_text("[19] other")


async def test_following_stops_when_the_reader_scrolls_up(api: Api, tab: Tab) -> None:
    job_id = running(api, *steps(0, 2000))
    await tab.page.goto(f"{api.base}/#/jobs/{job_id}/logs")
    await expect(step(tab, 1999)).to_be_in_viewport()
    api.node.history.add(job_id, *steps(2000, 2100))
    await expect(step(tab, 2099)).to_be_in_viewport()
    api.node.history.add(job_id, *steps(2100, 7000))  # more than it reads at once
    await expect(step(tab, 6999)).to_be_in_viewport()
    await expect(tab.button("Follow")).to_have_attribute("aria-pressed", "true")

    await log(tab).hover()
    await tab.page.mouse.wheel(0, -300)
    await expect(tab.button("Follow")).to_have_attribute("aria-pressed", "false")
    api.node.history.add(job_id, *steps(7000, 7050))
    await tab.shows("7,050 lines")
    await expect(step(tab, 6980)).to_be_in_viewport()

    # Older lines come, and those in view stay where they are.
    async with tab.page.expect_response(re.compile("direction=backward")):
        await log(tab).evaluate("box => box.scrollTop = 100")
    await tab.page.wait_for_function("() => document.querySelector('[role=log]').scrollTop > 5000")
    await expect(step(tab, 6510)).to_be_in_viewport()
    assert await log(tab).get_by_role("link").count() < 200

    await log(tab).press("Home")
    await expect(step(tab, 0)).to_be_in_viewport()
    await log(tab).press("End")
    await expect(step(tab, 7049)).to_be_in_viewport()
    await expect(tab.button("Follow")).to_have_attribute("aria-pressed", "true")


async def test_a_search_leads_to_a_line_that_can_be_linked(api: Api, tab: Tab) -> None:
    api.node.history.stored_logs.max_work = 1  # each search takes many requests
    failure = [LogLine(generation=1, rank=3, at=T0 + 1500, line=text) for text in TRACEBACK]
    job_id = running(api, *steps(0, 1500), *failure, *steps(1501, 5000, generation=2))
    api.node.history.add(job_id, LogLine(generation=2, rank=0, at=T0 + 5000, line="memory: 61 %"))
    cause = Cause(kind=FailureKind.EXIT, rank=3, node="a")
    api.node.apply(
        FailGeneration(
            job_id=job_id,
            generation=1,
            cause=cause,
            observed_at=time.time(),
            highest_step=1500,
            reason="worker 3 on node a ran out of GPU memory",
            backoff_s=0,
        )
    )
    api.node.run(job_id)
    await tab.page.goto(f"{api.base}/#/jobs/{job_id}/logs")
    await log(tab).press("/")
    await tab.page.keyboard.type("Memory")
    await expect(tab.page.get_by_text("2 matching lines", exact=True)).to_be_visible()
    await tab.button("Aa, match case").click()
    await expect(tab.page.get_by_text("1 matching line", exact=True)).to_be_visible()
    await tab.button("Aa, match case").click()
    await expect(log(tab).locator("mark")).to_have_count(4)

    await log(tab).get_by_role("link", name=re.compile(r"\d:\d")).first.click()
    await expect(log(tab).get_by_text("Traceback")).to_be_in_viewport()
    await tab.page.reload()
    await expect(current(tab)).to_contain_text("OutOfMemoryError")
    await expect(current(tab)).to_be_in_viewport()
    await tab.shows("Generation 2 after a failure: rank 3 on node a ran out of GPU memory")
    await tab.screenshot("logs")
    await expect(current(tab)).to_be_in_viewport()

    await log(tab).press("k")
    await expect(current(tab)).to_contain_text("loss.backward()")
    await log(tab).press("p")
    await tab.shows("No older match")
    await log(tab).press("n")
    await expect(current(tab)).to_contain_text("OutOfMemoryError")
    await tab.button("Newer match").click()
    await expect(current(tab)).to_contain_text("memory: 61 %")
    await expect(current(tab)).to_be_in_viewport()


async def test_a_time_opens_the_log_there_and_what_is_gone_is_said(api: Api, tab: Tab) -> None:
    api.node.history.stored_logs.limits = HistoryLimits(segment_bytes=1, log_stream_bytes=100_000)
    old = [LogLine(generation=1, rank=0, at=T0 - 1, line="x" * 1000)] * 200
    job_id = running(api, *old, *steps(0, 3000))
    page = f"{api.base}/#/jobs/{job_id}/logs"
    await tab.page.goto(f"{page}?at={timestamp(T0 + 1000)}&rank=7")
    await expect(current(tab)).to_contain_text("[7] INFO step=1007 ")
    await expect(current(tab)).to_be_in_viewport()
    await tab.field("Rank").select_option("All ranks")
    await expect(current(tab)).to_contain_text("step=1000 ")
    await tab.shows("older lines dropped to save space")

    await tab.button("Go to time").click()
    await tab.screenshot("logs-time")
    await tab.field("Time").fill("2000-01-01T00:00")
    await tab.button("Go").click()
    await expect(current(tab)).to_contain_text("xxx")

    tab.allow("status of 40[04]")
    await tab.page.goto(f"{page}?line=1.0.0.0000")
    await tab.shows("old lines are dropped")
    await expect(step(tab, 2999)).to_be_in_viewport()
    await tab.page.goto(f"{page}?at=yesterday")
    await tab.shows("The time in this link is not valid")


async def test_a_real_job_is_searched_and_downloaded(site: Site, tab: Tab) -> None:
    await tab.sign_in(f"{site.page_of('fast')}/logs", await site.token("reader", vision="read"))
    await expect(log(tab)).to_contain_text("step=60")
    await tab.field("Search the log").fill("STEP=5")
    await tab.shows("11 matching lines")
    async with tab.page.expect_download() as download:
        await tab.page.get_by_role("link", name="Download matches").click()
    text = (await (await download.value).path()).read_text()
    assert len(re.findall(r"Z \[0\] step=5", text)) == text.count("step=") == 11
