"""The story of a run and its workers. The test plays the workers, except in the last case."""

from __future__ import annotations

import math
import os
import re
import signal
import time
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace
from playwright.async_api import Locator, expect

from distroml.local_cluster import LocalCluster
from distroml.model import Cause, FailureKind, JobStatus
from distroml.model import commands as c
from distroml.model.commands.pausing import PauseJob, ReleaseSlots, ResumeJob
from distroml.model.jobs.evidence.stacks import MAIN_THREAD, Stack, Stacks
from distroml.model.layout.obstacles import Obstacle
from distroml.model.layout.script_facts import Recovery, ScriptFact, StoredSave
from distroml.model.reports import StepTiming
from tests.builders import commit, fail, form, members, submit
from tests.dashboard.tab import MARKUP, Tab
from tests.http import test_proxy
from tests.http.node import Api, MemoryNode, metric
from tests.http.routes.test_gpus import with_gpus
from tests.http.routes.test_jobs import finish
from tests.http.streams.test_streams import running
from tests.http.test_recovery_metrics import TIMING
from tests.integration.jobs import SLOW_NODES, endless_spec, until_step
from tests.warm.client import warm

pytestmark = [pytest.mark.dashboard, pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

JOB = "job-1"
TRACEBACK = """Traceback (most recent call last):
  File "train.py", line 88, in training_step
    loss = self.model(batch["tokens"]).loss
  File "model.py", line 41, in forward
    hidden = self.embedding(tokens)
IndexError: index out of range in self"""
RAISED = Cause(
    kind=FailureKind.ERROR,
    rank=1,
    node="a",
    error="IndexError: index out of range in self",
    traceback=TRACEBACK,
)


class Past:
    """Writes the log of a job that was submitted ``ago_s`` ago. Times are seconds since then."""

    def __init__(self, node: MemoryNode, ago_s: float, **spec: Any) -> None:
        self.node, self.began = node, time.time() - ago_s
        self.apply(0, submit(**spec))

    @property
    def generation(self) -> int:
        return self.node.job(JOB).generation_number

    def apply(self, at: float, command: c.AnyCommand) -> None:
        with mock.patch("tests.http.node.time", time=lambda: self.began + at):
            outcome = self.node.apply(command)
        assert not outcome.error, outcome

    def train(self, at: float, nodes: list[str], step: int, why: str = "", **more: Any) -> None:
        """The next generation, which trains 0.4 s later."""
        number, now = self.generation + 1, self.began + at
        formed = form(JOB, number, members(*nodes), resume_step=step, **more)
        reason = f"generation {number}: {why or f'{len(nodes)} workers'}"
        self.apply(at, replace(formed, generation=replace(formed.generation, reason=reason)))
        marks: dict[str, Any] = {
            "left_at": now + 0.05,
            "met_at": now + 0.2,
            "restored_at": now + 0.4,
        }
        self.apply(
            at + 0.4,
            c.MarkRunning(
                job_id=JOB, generation=number, total_steps=9000, source="rank 0", **marks
            ),
        )

    def fail(self, at: float, cause: Cause, why: str, step: int, unseen_s: float = 0.1) -> None:
        seen_at, reason = self.began + at - unseen_s, f"generation {self.generation}: {why}"
        facts = {"cause": cause, "observed_at": seen_at, "highest_step": step, "reason": reason}
        self.apply(at, fail(JOB, self.generation, collateral=(), **facts))

    def save(self, at: float, step: int) -> None:
        self.apply(at - 1, c.BeginCheckpoint(job_id=JOB, generation=self.generation, step=step))
        self.apply(at, commit(step, self.generation))


async def follow(tab: Tab, url: str, path: str = JOB) -> None:
    await tab.page.goto(f"{url}/#/jobs/{path}")
    await expect(tab.page.get_by_role("status")).to_have_text("live")


def report(node: MemoryNode, **by_rank: dict[str, Any]) -> None:
    """Changes the facts of node a's workers: those of ``all``, then those of ``rank0`` and so on."""
    seen = node.reports["a"]
    workers = tuple(
        replace(one, **by_rank.get("all", {}) | by_rank.get(f"rank{one.rank}", {}))
        for one in seen.report.workers
    )
    node.reports["a"] = replace(seen, report=replace(seen.report, workers=workers))


def lane(tab: Tab, name: str) -> Locator:
    return tab.page.get_by_role("img", name=name)


def link(tab: Tab, name: str) -> Locator:
    return tab.page.get_by_role("link", name=name, exact=True)


def events(tab: Tab) -> Locator:
    return tab.page.get_by_role("region", name="What happened")


def verdicts(tab: Tab) -> Locator:
    return tab.page.get_by_role("region", name="Verdicts")


def legend(tab: Tab) -> Locator:
    return tab.page.get_by_role("list", name="Legend of the timeline").get_by_role("listitem")


async def test_the_cost_of_a_failure_changes_without_a_step(api: Api, tab: Tab) -> None:
    node = api.node
    node.run(node.submit(script="python train.py", in_place=True, resources={"workers": 2}))
    holds = ScriptFact(recovery=Recovery.SURVIVORS, save=StoredSave(1, 1200))
    node.report(JOB, step=1234)
    report(node, all={"script": holds})
    await follow(tab, api.base)
    await expect(tab.page.get_by_text("A failure now would cost no step")).to_be_visible()

    risk = Obstacle("its variable 'reader' cannot be carried", "give it a state_dict")
    node.report(JOB, step=1234)
    report(node, all={"script": holds}, rank1={"script": replace(holds, risk=risk)})
    await expect(tab.page.get_by_text("the steps since the save of step 1,200")).to_be_visible()
    await expect(tab.page.get_by_text(f"Advice: {risk.advice}")).to_be_visible()
    await expect(tab.page.get_by_text("Plan: restart.")).to_be_visible()
    await tab.screenshot("story-protection")

    for interval, cost in ((1, "at most one step"), (8, "the steps since the last snapshot")):
        node.report(JOB, step=1234)
        snapshots = replace(holds, recovery=Recovery.MEMORY, copy_every_n_steps=interval)
        report(node, all={"script": snapshots})
        await expect(tab.page.get_by_text(f"A failure now would cost {cost}")).to_be_visible()


@pytest.mark.integration
async def test_a_job_is_followed_through_a_failure_to_its_end(api: Api, tab: Tab) -> None:
    node = api.node
    node.run(node.submit(resources={"workers": 2}, notes=MARKUP, tags={"note": MARKUP}))
    await follow(tab, api.base)
    node.history.add(JOB, *(metric(step, loss=9 / (step + 4)) for step in range(1, 31)))
    node.report(JOB, step=30)
    await tab.shows("30 of 100")
    await tab.shows("Loss0.2647")

    said = (f"10%\r\x1b[31m{MARKUP}\u202e",)
    cause = Cause(kind=FailureKind.EXIT, rank=1, node="a", signal="SIGKILL", last_lines=said)
    why = "worker 1 was killed"
    node.apply(fail(JOB, 1, cause=cause, observed_at=time.time(), highest_step=30, reason=why))
    await tab.has_status("recovering")
    await expect(tab.page.locator("pre")).to_have_text(f"{MARKUP}\ufffd")
    await tab.page.get_by_text("Not recovered yet").click()
    node.run(JOB)
    node.history.add(JOB, *(metric(step, generation=2, loss=math.nan) for step in range(31, 41)))
    node.report(JOB, step=40)
    await tab.shows("Recovered as generation 2")
    await tab.shows("30 steps done again")
    await tab.shows("LossNaN")
    await expect(tab.page.locator("pre")).to_be_hidden()  # as it was left
    await expect(events(tab).get_by_text("was killed")).to_have_count(1)
    await expect(verdicts(tab)).to_contain_text("Failure after step 30, recovered: ")
    await expect(tab.page.get_by_text("from scratch")).to_have_count(0)  # only its reason knows

    finish(node, JOB)
    await tab.shows("accuracy 0.97")
    await expect(tab.page.get_by_role("status")).to_have_text("run is over")
    await expect(tab.page).to_have_title("demo · completed · DistroML")


async def test_the_page_asks_for_the_job_only_when_it_has_reason_to(api: Api, tab: Tab) -> None:
    async def requests_in_a_minute() -> int:
        asked.clear()
        for _ in range(3):
            async with tab.page.expect_response("**/api/cluster/leader"):
                await tab.page.clock.run_for("00:20")
        return sum(url.endswith(JOB) for url in asked)

    asked: list[str] = []
    tab.page.on("request", lambda request: asked.append(request.url))
    await tab.page.clock.install()
    await follow(tab, api.base, running(api.node))
    await requests_in_a_minute()  # for what it may have missed before the stream was open
    assert await requests_in_a_minute() == 0
    finish(api.node, JOB)
    await tab.has_status("completed")
    await requests_in_a_minute()
    assert await requests_in_a_minute() == 0


async def test_lanes_show_failures_moves_and_pauses(api: Api, tab: Tab) -> None:
    node = api.node
    for name in "bcd":
        node.register(name)
    past = Past(node, 9000, workers=6, name="language-model", tags={"data": "v2"})
    past.train(200, [*"aabbcc"], 0)
    past.save(1200, 1000)
    killed = Cause(kind=FailureKind.EXIT, rank=3, node="b", signal="SIGKILL")
    past.fail(1700, killed, "worker 3 on node b was killed by SIGKILL", 1500)
    past.train(1700.05, [*"aabbcc"], 1500)
    past.save(2200, 2000)
    lost = Cause(kind=FailureKind.NODE_LOST, node="c")
    past.fail(3000, lost, "node c was lost", 2800, unseen_s=3)
    past.train(3120, [*"aabb"], 2800)
    past.train(4000, [*"aabbdd"], 3400, "node d has free slots", planned=True)
    past.save(5000, 4400)
    past.apply(5000, PauseJob(job_id=JOB))
    kept = "step 4400 is saved"
    past.apply(5001, ReleaseSlots(job_id=JOB, generation=4, step=4400, ran_s=1, kept=kept))
    past.apply(5600, ResumeJob(job_id=JOB))
    past.train(5601, [*"aabbdd"], 4400)
    past.save(7200, 6000)
    past.fail(7600, RAISED, f"worker 1 on node a raised {RAISED.error}", 6400)
    past.train(7600.1, [*"aabbdd"], 6400)
    curve = (metric(n, loss=1 + 900 / (n + 300), throughput=512) for n in range(20, 7801, 20))
    node.history.add(JOB, *curve)
    node.report(JOB, step=7800)

    await follow(tab, api.base)
    await expect(lane(tab, "Rank 4: on c, then d; 1 failure")).to_be_visible()
    await tab.shows("Goodput98.")
    for event in ("Resized from 4 to 6 ranks", "Paused for 9 min 59 s", "line 41, in forward"):
        await expect(tab.page.get_by_text(event)).to_be_visible()
    recovery = tab.page.locator("[data-kind=recovering]").first
    assert (await recovery.evaluate("(bar) => bar.offsetWidth")) == 3  # 0.4 s of 2.5 hours
    await expect(legend(tab)).to_contain_text(["no such rank", "failed", "moved", "checkpoint"])
    await tab.screenshot("story")

    await tab.page.get_by_role("button", name="Incident 1: ").press("Enter")
    await expect(link(tab, "Log of rank 3")).to_have_attribute("href", re.compile("at=.*&rank=3"))
    await expect(link(tab, "Curves at step 1,500")).to_be_visible()
    await tab.button("Zoom the timeline").click()
    await tab.page.reload()
    await expect(link(tab, "Log of rank 3")).to_be_visible()
    assert (await recovery.evaluate("(bar) => bar.offsetWidth")) > 100
    await expect(legend(tab)).to_have_text(
        [
            re.compile(r"^training \d+ ms$"),
            "undetected failure 100 ms",
            "waiting 50 ms",
            "recovering 400 ms",
            "failed",
        ]
    )
    await tab.button("Whole run").click()
    await expect(tab.button("Zoom out")).to_be_disabled()
    first = lane(tab, "Rank 0")
    begin: Any = {"x": 50, "y": 9}
    await first.drag_to(
        first, source_position=begin, target_position=begin | {"x": 300}, force=True
    )
    await expect(tab.button("Zoom out")).to_be_enabled()


async def test_a_failed_job_shows_its_traceback_first(api: Api, tab: Tab) -> None:
    past = Past(api.node, 600, script="python train.py --lr 3e-4")
    past.train(1, [*"aa"], 0)
    stuck = Stack(ranks=(0,), thread=MAIN_THREAD, frames=("train.py:7 in read_batch",))
    hang = Cause(kind=FailureKind.HANG, rank=0, node="a", stacks=Stacks(stacks=(stuck,)))
    past.fail(200, hang, "worker 0 hangs", 70, unseen_s=60)
    past.train(201, [*"aa"], 0)
    past.apply(212, c.MarkFirstStep(job_id=JOB, generation=2, stepped_at=past.began + 211.4))
    why = "worker 1 on node a raised an error; no restarts are left"
    failure: dict[str, Any] = {"cause": RAISED, "observed_at": past.began + 300, "reason": why}
    past.apply(300, c.FinishRun(job_id=JOB, generation=2, status=JobStatus.FAILED, **failure))
    await tab.page.goto(f"{api.base}/#/jobs/{JOB}")
    await expect(tab.page.get_by_text(TRACEBACK)).to_be_in_viewport(ratio=1)
    await expect(tab.page.get_by_text(why)).to_have_count(1)
    await tab.shows("Took4 min 59 s")
    await expect(legend(tab)).to_contain_text(["training 3 min 47 s", "failure 1 min 0 s"])
    await verdicts(tab).get_by_role("link").click()
    await expect(events(tab).get_by_text("in read_batch").first).to_be_visible()
    await tab.screenshot("story-failed")


@pytest.mark.parametrize("trouble", ["no-answer", "no-leader"])
async def test_the_story_ends_where_the_node_s_knowledge_does(
    api: Api, tab: Tab, trouble: str
) -> None:
    past = Past(api.node, 600, script="python train.py")
    past.train(590, [*"aa"], 0)
    await tab.page.clock.install()
    await follow(tab, api.base)
    await tab.shows("Not drawn: 9 min 50 s in the queue")
    if trouble == "no-answer":
        tab.allow("ERR_FAILED")
        await tab.page.route("**/api/**", lambda route: route.abort())
    else:
        api.node.raft_view = replace(api.node.raft_view, leader=None)
    await tab.shows("What the job has done since is not known here")
    await tab.screenshot(f"story-{trouble}")
    timeline = tab.page.get_by_role("region", name="Timeline")
    known = await timeline.inner_text()
    await tab.page.clock.fast_forward("02:00:00")
    await tab.button("Zoom in").click()  # which draws all again
    await tab.button("Whole run").click()
    await expect(timeline).to_have_text(known, use_inner_text=True)
    await expect(tab.page.get_by_role("main")).not_to_contain_text("2 h 0 min")

    await tab.page.unroute_all(behavior="wait")
    api.node.raft_view = replace(api.node.raft_view, leader="a")
    await expect(timeline).not_to_contain_text("is not known here")


async def test_many_ranks_are_folded_and_old_failures_dropped(api: Api, tab: Tab) -> None:
    nodes = [f"gpu-{rank // 8:03}" for rank in range(1024)]
    for name in dict.fromkeys(nodes):
        api.node.register(name, slots=8)
    past = Past(api.node, 100 * 3600, workers=1024)
    past.train(1, nodes, 0)
    for n in range(1, 100):
        rank, at = n * 37 % 1024, n * 3600 + n**3 % 3000
        cause = Cause(kind=FailureKind.EXIT, rank=rank, node=nodes[rank])
        past.fail(at, cause, f"worker {rank} on node {nodes[rank]} was killed", n * 90)
        past.train(at + 1, nodes, n * 90)
    await follow(tab, api.base, f"{JOB}?incident=2")
    await expect(lane(tab, "Rank 591: on gpu-073; 1 failure")).to_be_visible()
    await tab.shows("is no longer kept. Goodput includes it.")
    await tab.shows("Incident 2 does not exist, or is no longer kept.")
    await tab.screenshot("story-large")
    await tab.button("Ranks 0–127").click()
    await tab.button("Ranks 0–15").click()
    await expect(lane(tab, "Rank 9: on gpu-001")).to_be_visible()
    await link(tab, "Workers").click()
    await tab.field("Ranks").select_option("960")
    await expect(tab.rows("Workers").last).to_contain_text("1023gpu-127")


async def test_the_time_before_the_upgrade_is_labelled(api: Api, tab: Tab) -> None:
    api.node.replica.state = replace(api.node.state(), level=12)
    past = Past(api.node, 600)
    past.train(1, [*"aa"], 0)
    past.fail(200, RAISED, "worker 1 raised an error", 70)
    past.train(201, [*"aa"], 70)
    await follow(tab, api.base)
    await tab.shows("is inferred from incidents")
    await expect(lane(tab, "Rank 1: on a; 1 failure")).to_be_visible()


async def test_a_sharded_job_shows_who_holds_its_pieces(api: Api, tab: Tab) -> None:
    api.node.run(api.node.submit(resources={"workers": 2}, distributed={"strategy": "fsdp"}))
    await follow(tab, api.base)
    await tab.shows("strategy fsdp · 2 shards")
    await tab.shows("all copies on node a")
    await link(tab, "Workers").click()
    await expect(tab.rows("Workers", "0, 1")).to_have_count(2)


async def test_workers_show_the_straggler_and_what_they_send(api: Api, tab: Tab) -> None:
    api.node.run(api.node.submit(resources={"workers": 4}), workers=4)
    fast: StepTiming = replace(TIMING, data_s=0.02, compute_s=0.08, idle_s=0.275)
    slow = replace(fast, compute_s=0.355, idle_s=0.0)
    report(api.node, all={"timing": fast}, rank2={"timing": slow})
    await follow(tab, api.base)
    await link(tab, "See the workers").click()
    await expect(tab.rows("Workers", "uncompressed").first).to_contain_text("512 B")
    await tab.shows("Rank 2 on node a is a straggler: computing takes 355 ms a step there")
    await tab.button("Dump stacks").click()
    await expect(tab.page.get_by_text("train.py:1 in demo")).to_be_visible()
    await tab.screenshot("workers")
    report(api.node, all={"timing": fast})
    await tab.shows("No straggler")


async def test_workers_show_their_gpus(api: Api, tab: Tab) -> None:
    with_gpus(api.node)
    await follow(tab, api.base, f"{JOB}/workers")
    await expect(tab.rows("Workers", "GPU 1")).to_contain_text("97 % · 512 MiB of 1.0 GiB")


async def test_a_job_that_waits_for_data_says_why_for_as_long_as_it_does(
    api: Api, tab: Tab
) -> None:
    problem, timing = f"s3://bucket/{MARKUP} does not answer.", replace(TIMING, data_wait_s=0.004)
    running(api.node)
    report(api.node, rank0={"timing": timing, "data_waiting_s": 75.0, "data_problem": problem})
    api.node.history.add(JOB, metric(1, loss=1.0, data_wait=0.25))
    await follow(tab, api.base)
    await tab.shows(f"Waiting for data: rank 0, for 1 min 15 s. {problem}")
    await tab.shows("Data wait250 ms")
    await link(tab, "Workers").click()
    await expect(tab.rows("Workers").first).to_contain_text("1 min 15 s so far")
    report(api.node, rank0={"data_waiting_s": 0.0, "data_problem": ""})
    await expect(tab.rows("Workers").first).to_contain_text("4 ms a step")
    await expect(tab.page.get_by_text("Waiting for data")).to_have_count(0)


async def test_a_queued_job_says_why_it_waits(api: Api, tab: Tab) -> None:
    api.node.waits_for[api.node.submit()] = "it needs 4 slots"
    await follow(tab, api.base)
    await tab.shows("it needs 4 slots")
    api.node.waits_for[JOB] = "its project is at its quota"
    await tab.shows("its project is at its quota")
    await tab.screenshot("story-queued")


@test_proxy.needs_nginx
async def test_behind_a_proxy_without_websockets(api: Api, tab: Tab, tmp_path: Path) -> None:
    running(api.node)
    tab.allow("WebSocket connection")
    async with test_proxy.proxied(api.base, tmp_path) as url, tab.page:
        await follow(tab, url)
        api.node.report(JOB, step=42)
        await tab.shows("42 of 100")
        await tab.confirm("Cancel")
        await tab.has_status("cancelled")


async def test_a_real_worker_is_killed_and_then_its_node(tab: Tab, tmp_path: Path) -> None:
    async with (
        LocalCluster(tmp_path, **warm(nodes=1, slots=2, arguments=SLOW_NODES)) as cluster,
        cluster.client() as client,
        tab.page,
    ):
        job_id = (await client.submit(endless_spec(workers=2, every=20)))["job_id"]
        await follow(tab, cluster.urls[0], job_id)
        job = await until_step(cluster, client, job_id, 25)
        os.kill(job["workers"][1]["pid"], signal.SIGKILL)
        await tab.shows("Recovered as generation 2")
        await tab.shows("first step")
        timeline = await client.timeline(job_id)
        assert [one["number"] for one in timeline["generations"]] == [1, 2]
        await tab.screenshot("story-real")
        await link(tab, "Workers").click()
        await expect(tab.rows("Time per step")).to_have_count(2)
        await tab.button("Dump stacks").click()
        await tab.shows("MainThread")
        tab.allow("WebSocket connection", "ERR_")
        for node in cluster.nodes.values():
            node.power_off()
        await expect(tab.page.get_by_role("status")).to_have_text("reconnecting")
