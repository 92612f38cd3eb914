"""``/api/attention``: which jobs it lists, what it takes from the diagnosis, and what members get."""

from __future__ import annotations

import time
from typing import Any

import pytest
from msgspec.structs import replace

from distroml.http.views.attention import MAX_OF_A_KIND
from distroml.model import JobStatus
from distroml.model.accounts import Role
from distroml.model.nodes.host_failures import HostFailures
from tests.builders import fail
from tests.http.callers import add_project, headers_of
from tests.http.node import Api, MemoryNode
from tests.http.views import test_diagnosis as harms
from tests.http.views.test_diagnosis import DAY_S, NOW, sound_cluster

PATH = "/api/attention"


@pytest.fixture
def node() -> MemoryNode:
    return sound_cluster()


def change_job(node: MemoryNode, job_id: str, **changes: Any) -> None:
    harms.state(jobs=node.state().jobs | {job_id: replace(node.job(job_id), **changes)})(node)


def failed(node: MemoryNode, job_id: str, ago_s: float, reason: str = "no", **spec: Any) -> None:
    node.submit(job_id, **spec)
    ended = time.time() - ago_s
    change_job(node, job_id, status=JobStatus.FAILED, reason=reason, finished_at=ended)


def training(node: MemoryNode, *ranks: dict[str, Any], **spec: Any) -> None:
    """job-1 runs on node a, and its ranks report this."""
    before = node.reports["a"].report
    node.run(node.submit(**spec), workers=len(ranks))
    facts = zip(node.reports["a"].report.workers, ranks, strict=True)
    workers = tuple(replace(fact, **changes) for fact, changes in facts)
    harms.seen("a", report=replace(before, workers=workers))(node)


async def listed(api: Api, query: str = "", **options: Any) -> list[str]:
    items = (await api.get(PATH + query, **options)).json["items"]
    assert all(one["problem"] and one["advice"] for one in items)
    return [f"{one['severity']} {one['kind']} {one['subject']['id']}".strip() for one in items]


async def test_healthy_cluster_needs_no_attention(api: Api) -> None:
    training(api.node, {"step": 5, "step_at": NOW})
    api.node.submit("waits")
    harms.registered("d", drained=True)(api.node)
    assert (await api.get(PATH)).json == {"items": [], "omitted": {}, "cluster_checked": True}


async def test_the_findings_of_the_diagnosis_are_listed_errors_first(api: Api) -> None:
    for harm in (
        harms.disks(free_bytes=1),
        harms.seen("d", connected=False),
        harms.finds("a", files_lost=1),
    ):
        harm(api.node)
    failed(api.node, "job-1", 60)
    assert await listed(api) == [
        "error copies",
        "error job_failed job-1",
        "warning nodes d",
        "warning disks b",
    ]


async def test_the_first_backup_is_asked_for_once_a_job_is_a_day_old(api: Api) -> None:
    harms.state(last_backup=None)(api.node)
    api.node.submit()
    assert await listed(api) == []
    change_job(api.node, "job-1", created_at=NOW - 2 * DAY_S)
    assert await listed(api) == ["warning backup"]


async def test_the_newest_failures_are_listed_and_the_others_counted(api: Api) -> None:
    for number in range(MAX_OF_A_KIND + 3):
        failed(api.node, f"job-{number}", 1000 - number, reason="x" * 5000)
    failed(api.node, "old", 2 * DAY_S)
    page = (await api.get(PATH)).json
    assert (len(page["items"]), page["omitted"]) == (MAX_OF_A_KIND, {"job_failed": 3})
    first = page["items"][0]
    assert (first["subject"]["id"], len(first["problem"]) < 500) == ("job-22", True)
    assert "distroml logs job-22" in first["advice"]
    assert await listed(api, "?failed_within_s=60") == []
    assert (await api.get(f"{PATH}?failed_within_s=-1")).json["field"] == "failed_within_s"


STILL = {"step": 5, "step_at": NOW - 2000}


@pytest.mark.parametrize(
    ("ranks", "kind"),
    [
        ((STILL, STILL), "job_stalled"),
        ((STILL, {"step": 6, "step_at": NOW}), None),
        (({"step": 0, "step_at": NOW - 2000},), None),
        ((STILL, STILL | {"data_waiting_s": 2000.0}), "job_waits_for_data"),
        (({"data_waiting_s": 5.0},), None),
        (({"not_finite_step": 3},), "job_not_finite"),
        (({"not_finite_step": 3, "generation": 7},), None),
    ],
)
async def test_jobs_that_run_in_vain(api: Api, ranks: Any, kind: str | None) -> None:
    training(api.node, *ranks)
    assert await listed(api) == ([f"warning {kind} job-1"] if kind else [])


@pytest.mark.parametrize(("ago_s", "severity"), [(5, None), (100, "warning"), (1000, "error")])
async def test_a_recovery_that_takes_long(api: Api, ago_s: int, severity: str | None) -> None:
    training(api.node, {}, {})
    assert not api.node.apply(fail("job-1", 1)).error
    incident = replace(api.node.job("job-1").incidents[0], decided_at=time.time() - ago_s)
    change_job(api.node, "job-1", incidents=(incident,), started_at=NOW - DAY_S)
    assert await listed(api) == ([f"{severity} job_not_recovering job-1"] if severity else [])


async def test_a_member_gets_only_what_is_about_their_project(api: Api) -> None:
    for project, name in (("vision", "b"), ("speech", "c")):
        add_project(api.node, project)
        failed(api.node, f"job-of-{project}", 60, project=project)
        harms.registered(name, failures=HostFailures(aside_for=(project,)))(api.node)
    harms.disks(free_bytes=1)(api.node)
    headers = headers_of(api.node, speech=Role.ADMIN)
    reply = await api.get(PATH, headers=headers)
    assert (b"vision" in reply.body, reply.json["cluster_checked"]) == (False, False)
    expected = ["error job_failed job-of-speech", "warning nodes c"]
    assert await listed(api, headers=headers) == expected
