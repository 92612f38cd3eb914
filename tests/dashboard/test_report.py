"""The file of a report in Chromium, and the job's page on the private node of ``distroml-run``."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest
from msgspec.structs import replace
from playwright.async_api import Locator, expect

from distroml.cli.report.page.html import page_of
from distroml.cli.report.record.format import Launcher, Record
from distroml.cli.report.record.joining import joined
from distroml.cli.report.record.telling import fate_of
from distroml.http.server.limits import HttpSettings
from distroml.model import JobStatus
from distroml.model import commands as c
from distroml.security import tickets, tokens
from tests.builders import commit
from tests.cli.report import large
from tests.cli.report.page.records import HOSTILE, record_of
from tests.dashboard.tab import MARKUP, Tab
from tests.dashboard.test_story import RAISED
from tests.http.auth.tokens import found
from tests.http.node import Api, MemoryNode, log_line, metric, served

pytestmark = [pytest.mark.dashboard, pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

VERDICT = {
    "kind": "exception",
    "summary": f"rank 1 on host gpu7 raised {HOSTILE}\ud800",
    "evidence": ["It was here:", "  train.py:88 in step", "  " + "x" * 100_000],
    "advice": "Check the tokens.",
    "echoes": [0, 2],
}


async def open_report(tab: Tab, folder: Path, *records: Record) -> list[str]:
    """Return a list of all that the page requests besides itself."""
    file, requested = folder / "a report.html", []
    file.write_bytes(page_of(records))
    tab.page.on("request", lambda request: requested.append(request.url))
    await tab.page.goto(file.as_uri())
    requested.remove(file.as_uri())
    return requested


def links(tab: Tab, navigation: str = "Parts of the job") -> Locator:
    return tab.page.get_by_role("navigation", name=navigation).get_by_role("link")


async def visit_all_tabs(tab: Tab, *names: str) -> None:
    """Each must load without an error, and link only to the file's own pages."""
    await expect(links(tab)).to_have_text(names)
    for name in names:
        await links(tab).get_by_text(name).click()
        await tab.screenshot(f"report-{name.lower()}")
        await expect(tab.alert).to_have_count(0)
        elsewhere = "main a:not([href^='#/jobs/']):not([download])"
        await expect(tab.page.locator(elsewhere)).to_have_count(0)


def trained(node: MemoryNode, **spec: object) -> str:
    node.run(job_id := node.submit(resources={"workers": 2}, **spec))
    node.report(job_id, step=40)
    node.history.add(job_id, *(metric(step, loss=9 / step) for step in range(1, 41)))
    return job_id


def launched(*said: str) -> list[Launcher]:
    messages = [(time.time(), [line]) for line in said]
    return [Launcher(host="gpu7", started_at=0.0, heard_at=0.0, said=messages)]


async def failed(api: Api) -> Record:
    job_id = trained(api.node, script="python train.py")
    api.node.history.add(job_id, log_line(HOSTILE))
    end = {"status": JobStatus.FAILED, "reason": "gave up", "observed_at": time.time()}
    api.node.apply(c.FinishRun(job_id=job_id, generation=1, cause=RAISED, **end))
    record = await record_of(api, job_id, launchers=launched(HOSTILE))
    record.responses[f"/api/jobs/{job_id}/incidents"].json["incidents"][0]["verdict"] = VERDICT
    return record


@pytest.mark.integration
async def test_a_report_opens_with_its_verdict_and_keeps_output_as_text(
    api: Api, tab: Tab, tmp_path: Path
) -> None:
    requested = await open_report(tab, tmp_path, await failed(api))
    why = tab.page.get_by_role("region", name="Why it failed")
    for text in (MARKUP, "train.py:88 in step", "ranks 0, 2 are only echoes", "Check the tokens."):
        await expect(why.get_by_text(text)).to_be_in_viewport()
    await expect(tab.page.get_by_role("region", name="distroml-run said")).to_contain_text(MARKUP)
    await links(tab).get_by_text("Logs").click()
    await expect(tab.page.get_by_role("log")).to_contain_text("</script><!--<script>")
    async with tab.page.expect_download() as download:
        await tab.page.get_by_role("link", name="Download").click()
    assert MARKUP in (await (await download.value).path()).read_text()
    await visit_all_tabs(tab, "Story", "Charts", "Logs", "Details")
    assert not requested


async def test_the_policy_of_a_report_admits_no_request_and_no_markup(
    tab: Tab, tmp_path: Path
) -> None:
    early = Record(job_id="", recorded_at="2026-01-01T00:00:00Z", launchers=launched("no script"))
    await open_report(tab, tmp_path, early)
    await tab.shows("no script")
    tab.allow("Content Security Policy", "TrustedHTML")
    assert await tab.page.evaluate("fetch('data:,').then(() => false, () => true)")
    assert await tab.page.evaluate("try { document.body.innerHTML = 'x' } catch { true }") is True


async def test_runs_form_one_story_and_an_unfinished_one_is_not_shown_as_live(
    api: Api, tab: Tab, tmp_path: Path
) -> None:
    first = await failed(api)
    second = await record_of(api, trained(api.node, job_id="job-2", script="python train.py"))
    second = replace(second, launchers=launched("rank 1 stands still"), remark="It was killed.")
    await open_report(tab, tmp_path, first, second)
    await expect(tab.page.get_by_role("region", name="Run 1")).to_contain_text("on host gpu7")
    await expect(tab.page.get_by_role("region", name="Run 2")).to_contain_text("reached step 40")
    await tab.screenshot("report-runs")
    await links(tab, "Runs").get_by_text("Run 2").click()
    await tab.has_status("last seen running")
    await tab.shows("It was killed. This page shows what was known on")
    await expect(tab.page.get_by_text("rank 1 stands still")).to_be_in_viewport()
    await visit_all_tabs(tab, "Story", "Charts", "Logs", "Ranks", "Details")


async def test_the_report_of_an_adapter_on_a_cluster_offers_no_change(
    api: Api, tab: Tab, tmp_path: Path
) -> None:
    job_id = trained(api.node, group="sweep")
    api.node.apply(c.BeginCheckpoint(job_id=job_id, generation=1, step=5))
    api.node.apply(replace(commit(5), job_id=job_id))
    await open_report(tab, tmp_path, await record_of(api, job_id))
    await links(tab).get_by_text("Checkpoints").click()
    await expect(tab.rows("Checkpoints")).to_have_count(1)
    await expect(tab.page.get_by_role("button")).to_have_count(0)
    await visit_all_tabs(tab, "Story", "Charts", "Logs", "Workers", "Checkpoints", "Details")


async def test_the_printed_address_opens_only_the_job_and_any_other_asks_for_the_token(
    tab: Tab,
) -> None:
    node = MemoryNode(HttpSettings(launcher_host="gpu7"))
    node.register("a")
    job_id, token = trained(node, script="python train.py"), found(node)
    async with served(node) as api:
        tab.allow("status of 401")
        await tab.page.goto(f"{api.base}/{'0' * tickets.DIGITS}")
        await expect(tab.alert).to_contain_text("not the one that this run has printed")
        await expect(tab.field("Token")).to_be_visible()
        address = f"{api.base}/{tickets.ticket_of(tokens.hash_of(token))}"
        for page in ("", "#/nodes"):
            await tab.page.goto(address + page)
            await expect(tab.page).to_have_url(f"{address}#/jobs/{job_id}")
        await expect(tab.page.get_by_role("navigation")).to_have_count(1)
        await visit_all_tabs(tab, "Story", "Charts", "Logs", "Ranks", "Details")
        await tab.page.close()


@pytest.mark.parametrize("kept", ["all", "short"])
async def test_the_page_of_a_thousand_hosts_begins_with_the_odd_ones_and_stays_short(
    tab: Tab, tmp_path: Path, kept: str
) -> None:
    records = await asyncio.to_thread(large.records, tmp_path)
    record = joined(records if kept == "all" else records[5:6])
    for launcher in record.launchers[100:]:
        launcher.said.append((launcher.heard_at, ["a word of most hosts"]))
    await open_report(
        tab, tmp_path, replace(record, remark=fate_of(record, lambda _: False).remark)
    )
    for text in ("Rank 777 on host gpu0097", "and 29 more, with ranks 512-767", "Rank 4099 on"):
        await expect(tab.page.get_by_role("region", name="Verdicts").get_by_text(text)).to_be_in_viewport()  # fmt: skip
    await tab.screenshot(f"report-large-{kept}")
    assert len(await tab.page.get_by_role("main").inner_text()) < 5000
    if kept == "all":
        for text in ("the disk of /tmp is full", "on 924 hosts"):
            await expect(tab.page.get_by_text(text)).to_be_in_viewport()
        await links(tab).get_by_text("Ranks").click()
        await expect(tab.page.get_by_role("row")).to_have_count(1 + 64)
