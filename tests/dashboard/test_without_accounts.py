"""An open cluster, and what goes wrong on the way to it. The server is real; the test plays its workers."""

from __future__ import annotations

import math
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from msgspec.structs import replace
from playwright.async_api import Route, expect

from distroml.http.routes.job_records import MAX_METRIC_NAMES
from distroml.model import Cause, FailureKind, JobStatus
from distroml.model.commands import FailGeneration
from distroml.model.nodes.gpus import GpuState
from distroml.model.nodes.host_failures import HostFailures
from distroml.model.nodes.inventory import Inventory
from distroml.model.reports import NodeReport
from tests.consensus.handlers.test_gpus import change
from tests.dashboard.tab import MARKUP, Tab
from tests.http import test_proxy
from tests.http.node import Api, MemoryNode, Observed, log_line, metric, served
from tests.http.routes.test_gpus import with_gpus
from tests.http.routes.test_jobs import finish
from tests.http.streams.test_streams import running
from tests.http.test_recovery_metrics import TIMING

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

JOB_LIST = "**/api/jobs?*"


@pytest_asyncio.fixture(loop_scope="module")
async def api(tab: Tab) -> AsyncIterator[Api]:
    node = MemoryNode()
    node.register("a")
    async with served(node) as api:
        yield api
        await tab.page.close()  # or it would log that the server has gone


async def follow(tab: Tab, url: str, job_id: str) -> None:
    await tab.page.goto(f"{url}/#/jobs/{job_id}")
    await expect(tab.page.get_by_role("status")).to_have_text("live")


async def test_nobody_signs_in_and_empty_pages_say_what_to_do(api: Api, tab: Tab) -> None:
    await tab.page.goto(api.base)
    await tab.shows("No jobs yet")
    await expect(tab.button("Sign out")).to_have_count(0)
    await tab.page.get_by_role("link", name="Projects").click()
    await tab.shows("This cluster has no accounts")
    await expect(tab.button("Edit quota of default")).to_be_visible()
    await tab.page.goto(f"{api.base}/#/compare")
    await tab.shows("Select 2 to 8 runs")
    await tab.page.goto(
        f"{api.base}/#/compare?runs={api.node.submit('one')},{api.node.submit('two')}"
    )
    await tab.shows("None of these runs has reported a metric")
    await tab.shows("These runs have the same parameters")


@pytest.mark.quick
async def test_a_job_is_followed_through_a_failure_to_its_end(api: Api, tab: Tab) -> None:
    node, job_id = api.node, api.node.submit(resources={"workers": 2})
    node.run(job_id)
    await follow(tab, api.base, job_id)
    await tab.page.get_by_text("Specification").click()
    node.history.add(job_id, *(metric(step, loss=9 / (step + 4)) for step in range(1, 31)))
    node.history.add(job_id, log_line(f"10%\r\x1b[31m{MARKUP}\u202e"), log_line("other", rank=1))
    await tab.shows("30 of 100")
    await tab.shows(f"[0] {MARKUP}\ufffd")
    await expect(tab.page.locator("details")).to_have_attribute("open", "")
    await tab.page.get_by_text("Specification").click()

    cause = Cause(kind=FailureKind.EXIT, rank=1, node="a", signal="SIGKILL")
    node.apply(
        FailGeneration(
            job_id=job_id,
            generation=1,
            cause=cause,
            observed_at=time.time(),
            highest_step=30,
            reason="worker 1 was killed",
            backoff_s=0,
        )
    )
    await tab.has_status("recovering")
    node.run(job_id)
    node.history.add(job_id, *(metric(step, generation=2, loss=math.nan) for step in range(31, 41)))
    await tab.shows("Recovered as generation 2")
    await expect(tab.page.get_by_text("from scratch")).to_have_count(0)  # only its reason knows
    await expect(tab.page.get_by_role("img", name="1 to 40: first 1.8, newest NaN")).to_be_visible()
    await tab.screenshot("job")

    await tab.button("rank 1").click()
    await expect(tab.page.get_by_role("log")).not_to_contain_text("[0]")
    finish(node, job_id)
    await expect(tab.rows("Result", "accuracy")).to_contain_text("0.97")


async def test_a_sharded_job_shows_who_holds_its_pieces(api: Api, tab: Tab) -> None:
    job_id = api.node.submit(resources={"workers": 2}, distributed={"strategy": "fsdp"})
    api.node.run(job_id)
    await follow(tab, api.base, job_id)
    await tab.shows("strategy fsdp · 2 shards")
    await tab.shows("all copies on node a")
    await expect(tab.rows("Workers", "0, 1")).to_have_count(2)


async def test_workers_show_what_they_send(api: Api, tab: Tab) -> None:
    job_id, reports = running(api.node), api.node.reports
    workers = tuple(replace(fact, timing=TIMING) for fact in reports["a"].report.workers)
    reports["a"] = replace(reports["a"], report=replace(reports["a"].report, workers=workers))
    await follow(tab, api.base, job_id)
    await expect(tab.rows("Workers", "uncompressed").first).to_contain_text("512 B")


async def test_each_of_many_metrics_has_its_curve(api: Api, tab: Tab) -> None:
    job_id = running(api.node)
    values = {f"class_{number}": 0.5 for number in range(MAX_METRIC_NAMES)} | {
        "loss": 1.0,
        "recall": 0.5,
    }
    api.node.history.add(job_id, metric(1, **values), metric(2, **values))
    await follow(tab, api.base, job_id)
    await expect(tab.page.get_by_role("img", name="loss from step 1 to 2")).to_be_visible()
    await tab.button("recall").click()
    await expect(tab.page.get_by_role("img", name="recall from step 1 to 2")).to_be_visible()


async def test_cancelling_does_not_remove_a_job_that_has_ended_meanwhile(
    api: Api, tab: Tab
) -> None:
    job_id = running(api.node)
    await follow(tab, api.base, job_id)
    await tab.button("Cancel").click()
    finish(api.node, job_id)
    tab.allow("status of 409")
    await tab.button("Cancel job").click()
    await expect(tab.alert).to_contain_text("completed", ignore_case=True)
    assert api.node.job(job_id).status is JobStatus.COMPLETED


async def test_runs_with_odd_values_and_long_names_are_compared(api: Api, tab: Tab) -> None:
    curves = {"diverged": [2.0, 3.0, math.inf, math.nan], "one-step": [1.0], "x" * 63: []}
    for number, (name, losses) in enumerate(curves.items()):
        job_id = api.node.submit(
            f"job-{number}", name=name, seed=number, tags={"y" * 63: "z" * 128}
        )
        api.node.run(job_id, workers=1)
        api.node.history.add(
            job_id, *(metric(step, loss=loss) for step, loss in enumerate(losses, 1))
        )
    await tab.page.goto(f"{api.base}/#/compare?runs=job-0,job-1,job-2&metric=unknown")
    await expect(tab.rows("Runs", "diverged")).to_contain_text("NaN")
    await tab.shows("NaN or infinite")
    await tab.screenshot("compare-odd")


@test_proxy.pytestmark
async def test_behind_a_proxy_without_websockets(api: Api, tab: Tab, tmp_path: Path) -> None:
    job_id = running(api.node)
    tab.allow("WebSocket connection")
    async with test_proxy.proxied(api.base, tmp_path) as url, tab.page:
        await follow(tab, url, job_id)
        api.node.history.add(job_id, log_line("through the proxy"))
        await tab.shows("through the proxy")
        await tab.confirm("Cancel")
        await tab.has_status("cancelled")


async def test_an_outage_is_shown_for_as_long_as_it_lasts(api: Api, tab: Tab) -> None:
    running(api.node)
    await tab.page.goto(api.base)
    await expect(tab.rows("Jobs")).to_have_count(1)
    tab.allow("status of 502", "ERR_FAILED")
    await tab.page.route(JOB_LIST, lambda route: route.fulfill(status=502, body="<h1>Bad Gateway"))
    await tab.come_back()
    await expect(tab.alert).to_contain_text("HTTP 502")
    await tab.page.route(JOB_LIST, lambda route: route.abort())
    await tab.come_back()
    await expect(tab.alert).to_contain_text("The node does not respond")
    await expect(tab.rows("Jobs")).to_have_count(1)
    await tab.screenshot("outage")
    await tab.page.unroute_all(behavior="wait")
    await tab.come_back()
    await expect(tab.alert).to_have_count(0)


async def test_after_429_the_page_waits_as_long_as_it_was_told(api: Api, tab: Tab) -> None:
    async def refuse(route: Route) -> None:
        await route.fulfill(
            status=429, headers={"Retry-After": "600"}, json={"detail": "Too many requests."}
        )

    urls: list[str] = []
    tab.page.on("request", lambda request: urls.append(request.url))
    tab.allow("status of 429")
    await tab.page.clock.install()
    await tab.page.route(JOB_LIST, refuse)
    await tab.page.goto(api.base)
    await expect(tab.alert).to_have_text("Too many requests. This page tries again by itself.")
    async with tab.page.expect_response("**/api/cluster/leader"):
        await tab.page.clock.fast_forward("01:00")
        await tab.come_back()
    assert sum("/api/jobs" in url for url in urls) == 1
    await tab.page.unroute_all()
    await tab.page.clock.fast_forward("10:00")
    await tab.shows("No jobs yet")


async def test_a_node_shows_its_labels_and_why_it_is_set_aside(api: Api, tab: Tab) -> None:
    has = Inventory(labels={"gpu": "a100"})
    report = NodeReport(node="z", incarnation=1, sequence=1, at=0.0, slots=4, inventory=has)
    api.node.register("z")
    api.node.reports["z"] = Observed(report)
    nodes = api.node.state().nodes
    nodes["z"] = replace(nodes["z"], failures=HostFailures(aside_for=("*",)))
    await tab.page.goto(f"{api.base}/#/")
    await tab.page.reload()
    await tab.shows("gpu=a100")
    await tab.shows("set aside: different jobs failed here")


async def test_a_node_shows_its_gpus(api: Api, tab: Tab) -> None:
    with_gpus(api.node)
    api.node.apply(change(0, state=GpuState.QUARANTINED))
    await tab.page.goto(api.base)
    await tab.shows("GPU 0 quarantined")
    await tab.shows("rank 0 97 % · 512 MiB of 1.0 GiB")
    await tab.screenshot("gpus")
