"""The list of nodes, its heat map, and the page of one node."""

from __future__ import annotations

import re
import time

import pytest
from msgspec.structs import replace
from playwright.async_api import expect

from distroml.model import Cause, FailureKind, NodeStatus
from distroml.model.accounts import Role
from distroml.model.nodes.gpus import GpuState
from distroml.model.nodes.host_failures import HostFailures
from distroml.model.nodes.inventory import Inventory
from tests.builders import fail
from tests.consensus.handlers.test_gpus import change
from tests.dashboard.fleet import add_fleet, condition, record_an_hour, run_on
from tests.dashboard.tab import MARKUP, Tab
from tests.http.auth.tokens import make_token
from tests.http.callers import add_project
from tests.http.node import Api
from tests.http.routes.test_gpus import with_gpus
from tests.http.views import test_diagnosis as harms

pytestmark = [pytest.mark.dashboard, pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


def lose(api: Api, name: str) -> None:
    harms.registered(name, status=NodeStatus.LOST, reason="no report for 5.0 s")(api.node)
    harms.seen(name, connected=False, age_s=300.0)(api.node)


@pytest.mark.integration
async def test_a_node_shows_its_labels_and_why_it_is_set_aside(api: Api, tab: Tab) -> None:
    add_fleet(api.node, 4, gpus=8)
    run_on(api.node, "b", "job-1", 6)
    has = Inventory(labels={"gpu": "a100", "note": MARKUP})
    harms.reports("gpu-1", inventory=has)(api.node)
    harms.registered("gpu-1", failures=HostFailures(aside_for=("*",)))(api.node)
    harms.reports("gpu-2", unfit="torch is missing", torch_warning="its torch is old")(api.node)
    lose(api, "gpu-3")
    await tab.page.goto(f"{api.base}/#/nodes")
    for text in ("gpu=a100", MARKUP, "Excluded: different jobs failed here"):
        await expect(tab.rows("Nodes", "gpu-1")).to_contain_text(text)
    await expect(tab.rows("Nodes", "gpu-2")).to_contain_text(
        "Cannot start workers: torch is missingIts torch is old"
    )
    await tab.shows("6 alive · 1 lost")
    await expect(tab.rows("Nodes", "gpu-3")).not_to_contain_text(re.compile("%|GiB|Open"))
    await expect(tab.field("Open the dashboard of b")).to_have_attribute("href", "http://b:1")
    await tab.screenshot("nodes")

    await tab.button("With problems").click()
    await expect(tab.rows("Nodes")).to_contain_text(["gpu-1", "gpu-2", "gpu-3"])
    await tab.field("Search nodes").press_sequentially("gpu=a100")
    await expect(tab.rows("Nodes")).to_have_count(1)
    await tab.page.reload()
    await expect(tab.field("Search nodes")).to_have_value("gpu=a100")
    await expect(tab.rows("Nodes")).to_have_count(1)


async def test_a_node_shows_its_gpus_and_one_is_drained(api: Api, tab: Tab) -> None:
    with_gpus(api.node)
    api.node.apply(change(0, state=GpuState.QUARANTINED))
    readings = api.node.reports["a"].report.gpus
    assert readings
    harms.reports("a", gpus=replace(readings, misfit="its torch lacks CUDA. Replace it."))(api.node)
    await tab.page.goto(f"{api.base}/#/nodes")
    for text in ("GPU 0 quarantined", "1 of 2", "demo", "Its torch lacks CUDA"):
        await expect(tab.rows("Nodes")).to_contain_text(text)
    await tab.page.get_by_role("link", name="a", exact=True).click()
    await expect(tab.rows("GPUs", "GPU 1")).to_contain_text("demo rank 097 %512 MiB of 1.0 GiB")
    await tab.button("Drain GPU 1").click()
    await tab.field("Reason").fill(MARKUP)
    await tab.screenshot("gpu-drain")
    await tab.button("Drain GPU").click()
    await expect(tab.rows("GPUs", "GPU 1")).to_contain_text(f"drained by request: {MARKUP}")
    await tab.button("Undrain GPU 0").click()
    await tab.screenshot("gpu-undrain")
    await tab.button("Undrain GPU").click()
    await expect(tab.rows("GPUs", "GPU 0")).to_contain_text("healthy")


async def test_many_nodes_get_a_heat_map_for_the_keyboard(api: Api, tab: Tab) -> None:
    add_fleet(api.node, 117)
    lose(api, "gpu-7")
    harms.reports("gpu-40", condition=condition(free_gib=20))(api.node)
    await tab.page.goto(f"{api.base}/#/nodes?by=cpu&page=9")
    await tab.shows("101 to 120 of 120")
    await tab.page.get_by_role("combobox", name="Sort by").select_option("disk")
    await expect(tab.rows("Nodes").first).to_contain_text("gpu-40")
    heat_map = tab.page.get_by_role("region", name="Heat map")
    await expect(heat_map.get_by_role("link", name="gpu-7: lost")).to_be_visible()
    await heat_map.get_by_role("button", name="Disk").focus()
    for key in ("Tab", "ArrowDown", "ArrowUp", "ArrowRight"):
        await tab.page.keyboard.press(key)
    await expect(heat_map.get_by_role("link", name="b: 37 %")).to_be_focused()
    await expect(heat_map).to_contain_text("b alive · Slots 0 % · CPU 37 %")
    await tab.screenshot("nodes-heat-map")
    await tab.page.keyboard.press("Enter")
    await expect(tab.page.get_by_role("heading", level=1)).to_have_text("Node b")


async def test_a_node_is_inspected_drained_and_undrained(api: Api, tab: Tab) -> None:
    add_fleet(api.node, 1, gpus=4)
    run_on(api.node, "gpu-1", "job-1", name="llama-finetune")
    cause = Cause(kind=FailureKind.EXIT, rank=1, node="gpu-1", signal="SIGKILL")
    reason = "generation 1: worker 1 on node gpu-1 was killed by SIGKILL"
    api.node.apply(fail("job-1", 1, cause=cause, reason=reason, observed_at=time.time() - 900))
    run_on(api.node, "gpu-1", "job-2", 3, name="resnet-50")
    harms.reports("gpu-1", condition=condition(valid_days=5))(api.node)
    record_an_hour(api.node, "gpu-1")
    await tab.page.goto(f"{api.base}/#/nodes/gpu-1")
    await tab.shows("The certificate of the links expires on")
    await tab.shows("kept in memory by node a since")
    for chart in ("GPU use.*GPU 0.*95 %", "GPU memory.*GPU 0.*70.* GiB"):
        await expect(tab.page.get_by_role("img", name=re.compile(chart))).to_be_visible()
    await expect(tab.rows("Workers", "resnet-50")).to_have_count(3)
    await expect(tab.rows("Incidents").get_by_role("link")).to_have_attribute(
        "href", "#/jobs/job-1?incident=1"
    )
    await expect(tab.button("Remove").or_(tab.button("Make leader"))).to_have_count(0)
    await tab.screenshot("node")

    await tab.button("Drain").click()
    await tab.field("Deadline in minutes").fill("2")
    await tab.screenshot("node-drain")
    await tab.button("Drain node").click()
    await tab.has_status("draining")
    await tab.shows("3 ranks have yet to move")
    deadline = api.node.state().nodes["gpu-1"].drain_deadline
    assert deadline == pytest.approx(api.node.reports["gpu-1"].report.at + 120, abs=1)
    await tab.button("Undrain").click()
    await tab.screenshot("node-undrain")
    await tab.button("Undrain node").click()
    await tab.has_status("alive")

    await tab.page.goto(f"{api.base}/#/nodes/b")
    await tab.button("Make leader").click()
    await tab.screenshot("node-make-leader")
    await tab.button("Transfer leadership").click()
    await expect(tab.button("Make leader")).to_have_count(0)
    assert api.node.raft().leader == "b"


async def test_a_lost_learner_is_removed_and_a_lost_voter_is_not(api: Api, tab: Tab) -> None:
    add_fleet(api.node, 1, gpus=2)
    for name in ("c", "gpu-1"):
        lose(api, name)
    await tab.page.goto(f"{api.base}/#/nodes/c")
    await tab.shows("distroml voter remove c")
    await expect(tab.button("Remove")).to_have_count(0)
    await tab.page.goto(f"{api.base}/#/nodes/gpu-1")
    await tab.shows("its workers are not known")
    await tab.screenshot("node-lost")
    tab.allow("status of 404")
    await tab.button("Remove").click()
    await tab.screenshot("node-remove")
    await tab.button("Remove node").click()
    await expect(tab.rows("Nodes")).to_have_count(3)
    await tab.page.goto(f"{api.base}/#/nodes/gpu-1")
    await expect(tab.alert).to_contain_text("There is no node 'gpu-1'")


async def test_a_member_is_offered_no_change_and_sees_no_other_project(api: Api, tab: Tab) -> None:
    for project in ("vision", "speech"):
        add_project(api.node, project)
    with_gpus(api.node, project="vision", name="secret")
    await tab.sign_in(f"{api.base}/#/nodes/a", make_token(api.node, {"speech": Role.ADMIN}))
    await expect(tab.rows("GPUs", "GPU 1")).to_contain_text("in use by another project")
    await expect(tab.page.get_by_role("button", name=re.compile("rain"))).to_have_count(0)
    await expect(tab.page.get_by_role("main")).not_to_contain_text(re.compile("secret|vision"))
