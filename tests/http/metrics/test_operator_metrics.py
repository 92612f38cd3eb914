"""Time, losses, queues, quotas, load and saves in ``/metrics``."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families

from distroml.http.metrics import telemetry
from distroml.http.metrics.jobs import MAX_JOBS
from distroml.http.metrics.timesheets import LAG_S
from distroml.model import NodeStatus
from distroml.model import commands as c
from distroml.model.accounts import Role
from distroml.model.projects import Quota
from distroml.model.reports import WorkerPhase
from distroml.runtime.agent.processes.worker_facts import progressed
from distroml.runtime.control.messages import Progress
from tests.builders import commit, fail
from tests.consensus.handlers.test_folders import commit_folder
from tests.http.callers import add_project, headers_of
from tests.http.node import Api, MemoryNode


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Any:
    """The time of entries and of scrapes."""
    clock = SimpleNamespace(now=1000.0, time=lambda: clock.now)
    monkeypatch.setattr(telemetry, "time", clock)
    monkeypatch.setattr("tests.http.node.time", clock)
    return clock


async def series(api: Api, name: str, by: str, **options: Any) -> dict[str, float]:
    text = (await api.get("/metrics", **options)).body.decode()
    samples = (one for family in text_string_to_metric_families(text) for one in family.samples)
    return {one.labels[by]: one.value for one in samples if one.name == f"distroml_{name}"}


@pytest.mark.parametrize("noun", ["job", "project"])
async def test_time_grows_between_entries_and_a_late_one_takes_none_back(
    api: Api, node: MemoryNode, clock: Any, noun: str
) -> None:
    node.run(node.submit())
    clock.now = 1100.0
    assert (await series(api, f"{noun}_seconds_total", "part"))["training"] == 100 - LAG_S
    clock.now = 1095.0
    node.apply(fail("job-1", 1, observed_at=1094.0))
    clock.now = 1200.0
    assert (await series(api, f"{noun}_seconds_total", "part"))["training"] == 95 > 100 - LAG_S
    assert (await series(api, f"{noun}_lost_seconds_total", "cause"))["exit"] == 106 - LAG_S
    assert await series(api, "job_current_part_seconds", "part") == {"waiting": 105}


@pytest.mark.parametrize("condition", ["replays its log", "has no leader", "is being upgraded"])
async def test_project_totals_are_omitted_during_replay_election_or_upgrade(
    api: Api, node: MemoryNode, condition: str
) -> None:
    assert (await series(api, "project_failures_total", "cause"))["hang"] == 0
    if condition == "replays its log":
        node.knows_all = False
    elif condition == "has no leader":
        node.raft_view = replace(node.raft_view, leader=None)
    else:
        node.replica.state = replace(node.state(), level=4)
    assert await series(api, "project_failures_total", "cause") == {}
    assert await series(api, "node_up", "node") == {"a": 1}


async def test_a_job_that_waits_for_another_is_not_the_oldest_in_the_queue(
    api: Api, node: MemoryNode, clock: Any
) -> None:
    node.run(node.submit("job-1"))
    node.submit("job-2", after="job-1")
    clock.now += 60
    assert await series(api, "oldest_queued_seconds", "project") == {"default": 0}


@pytest.mark.integration
async def test_a_queue_counts_whole_although_few_of_its_jobs_have_series(
    api: Api, node: MemoryNode, clock: Any
) -> None:
    for number in range(MAX_JOBS + 10):
        node.submit(f"job-{number}")
    clock.now += 60
    node.run("job-0")
    clock.now += 40
    buckets = await series(api, "queue_seconds_bucket", "le")
    assert (buckets["15.0"], buckets["60.0"], buckets["+Inf"]) == (0, 1, 1)
    assert await series(api, "oldest_queued_seconds", "project") == {"default": 100}
    assert await series(api, "project_queued_jobs", "project") == {"default": MAX_JOBS + 9}
    assert len(await series(api, "job_seconds_total", "job_id")) == MAX_JOBS


async def test_a_member_sees_usage_and_quota_of_their_project_only(
    api: Api, node: MemoryNode
) -> None:
    add_project(node, "vision", quota=Quota(slots=3, gpus=0))
    node.run(node.submit(project="vision"))
    node.apply(commit(10))
    node.run(node.submit("job-2"))
    member = {"headers": headers_of(node, vision=Role.READ)}
    used = {"slots": 2, "gpus": 0, "running_jobs": 1, "stored_bytes": 100}
    assert await series(api, "project_usage", "resource", **member) == used
    assert await series(api, "project_quota", "resource", **member) == {"slots": 3, "gpus": 0}
    assert b'project="default"' not in (await api.get("/metrics", **member)).body


async def test_when_a_job_last_saved(api: Api, node: MemoryNode, clock: Any) -> None:
    node.run(node.submit())
    assert await series(api, "job_checkpoint_timestamp_seconds", "job_id") == {}
    for command in (commit(10), commit(20), commit_folder()):
        clock.now += 100
        node.apply(command)
    assert await series(api, "job_checkpoint_step", "job_id") == {"job-1": 20}
    assert await series(api, "job_checkpoint_timestamp_seconds", "job_id") == {"job-1": 1200}
    assert await series(api, "job_files_timestamp_seconds", "job_id") == {"job-1": 1300}


async def test_load_and_gpus_are_as_reported_until_the_node_is_lost(
    api: Api, node: MemoryNode
) -> None:
    node.run(node.submit(), workers=1)
    seen = node.reports["a"]
    progress = Progress(generation=1, phase=WorkerPhase.TRAINING, step=1, epoch=0, gpu="GPU-1f")
    workers = (progressed(seen.report.workers[0], progress),)
    report = replace(seen.report, workers=workers, cpu_percent=50.0, memory_bytes=2**30)
    node.reports["a"] = replace(seen, report=report)
    assert await series(api, "worker_info", "gpu") == {"GPU-1f": 1}
    assert await series(api, "node_cpu_usage_ratio", "node") == {"a": 0.5}
    assert await series(api, "node_memory_bytes", "node") == {"a": 2**30}
    node.apply(c.SetNodeStatus(name="a", incarnation=1, status=NodeStatus.LOST, reason="silent"))
    assert await series(api, "node_status", "status") == {"LOST": 1}
    assert await series(api, "node_memory_bytes", "node") == {}


async def test_a_sweep_hides_no_job_of_another_project(api: Api, node: MemoryNode) -> None:
    add_project(node, "speech")
    for number in range(MAX_JOBS):
        node.submit(f"job-{number}")
    node.submit("job-late", project="speech")
    assert "job-late" in await series(api, "job_step", "job_id")
