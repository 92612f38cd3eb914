"""The queue with the real scheduler, and changing priorities."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from distroml.client import AsyncClient
from distroml.model.accounts import Role
from distroml.model.projects import Quota
from distroml.runtime.coordinator.scheduling.queue_window import WINDOW
from tests.http.callers import add_project, headers_of
from tests.http.node import Api, MemoryNode


def submit(node: MemoryNode, job_id: str, workers: int = 1, **spec: Any) -> str:
    return node.submit(job_id, name=job_id, resources={"workers": workers}, **spec)


def summary(queue: Any) -> list[tuple[object, ...]]:
    return [
        (
            job["position"],
            job["job_id"],
            job["wait"]["kind"],
            *(one["job_id"] for one in job["wait"]["blocked_by"]),
            *(["others"] if job["wait"]["blocked_by_others"] else []),
        )
        for job in queue["jobs"]
    ]


async def test_the_queue_says_who_blocks_whom_and_follows_a_new_priority(api: Api) -> None:
    node = api.node
    node.register("a", slots=4)
    node.run(submit(node, "runs", 3), workers=3)
    submit(node, "huge", 64)
    submit(node, "later", after="runs")
    submit(node, "large", 4)
    submit(node, "small")
    async with AsyncClient(api.base) as client:
        queue = await client.queue()
        assert summary(queue) == [
            (1, "large", "slots", "runs"),
            (2, "small", "behind", "large"),
            (None, "huge", "too_large"),
            (None, "later", "dependency", "runs"),
        ]
        assert queue["jobs"][0]["blocks"] == 1
        assert (await client.set_priority("small", 5))["spec"]["priority"] == 5
        assert summary(await client.queue(limit=1)) == [(1, "small", "starting")]
    assert (await api.get("/api/jobs/small")).json["spec"]["priority"] == 5


async def test_other_projects_stay_unknown(api: Api) -> None:
    node = api.node
    node.register("a", slots=4)
    for name in ("vision", "speech"):
        add_project(node, name)
    add_project(node, "capped", quota=Quota(running_jobs=1))
    node.run(submit(node, "capped-1", project="capped"), workers=1)
    node.run(submit(node, "vision-1", 2, project="vision"))
    submit(node, "capped-2", project="capped")
    submit(node, "vision-2", project="vision")
    submit(node, "speech-1", 2, project="speech")

    async def seen_by(everywhere: Role | None = None, **roles: Role) -> Any:
        return (await api.get("/api/queue", headers=headers_of(node, everywhere, **roles))).json

    assert summary(await seen_by(Role.READ)) == [
        (1, "speech-1", "slots", "vision-1", "capped-1"),
        (2, "capped-2", "quota", "capped-1"),
        (3, "vision-2", "behind", "speech-1"),
    ]
    assert summary(await seen_by(speech=Role.READ)) == [(1, "speech-1", "slots", "others")]
    vision = await seen_by(vision=Role.READ)
    assert summary(vision) == [(1, "vision-2", "behind", "others")]
    assert "speech" not in str(vision)
    assert [(one["project"], one["slots"], one["fair_slots"]) for one in vision["shares"]] == [
        ("vision", 2, 1.5)
    ]
    foreign = await api.get("/api/queue?project=speech", headers=headers_of(node, vision=Role.READ))
    assert foreign.status == 404


async def test_jobs_that_the_scheduler_does_not_look_at_yet_have_places_too(api: Api) -> None:
    api.node.register("a", slots=1)
    for number in range(WINDOW + 2):
        submit(api.node, f"job-{number}")
    page = (await api.get(f"/api/queue?offset={WINDOW + 1}")).json
    assert page["total"] == WINDOW + 2
    assert summary(page) == [(WINDOW + 2, f"job-{WINDOW + 1}", "far_behind")]


@pytest.mark.parametrize("body", [{}, {"priority": 1001}, {"priority": -1001}, {"priority": 1.5}])
async def test_a_priority_has_the_limits_of_a_submit(api: Api, body: object) -> None:
    reply = await api.call("POST", f"/api/jobs/{api.node.submit()}/priority", json=body)
    assert (reply.status, reply.json["field"]) == (400, "priority")


async def test_a_change_is_audited_and_needs_its_level(api: Api) -> None:
    path, admin = f"/api/jobs/{api.node.submit()}/priority", headers_of(api.node, Role.ADMIN)
    await api.call("POST", path, json={"priority": 3}, headers=admin)
    record = (await api.get("/api/audit", headers=admin)).json["records"][0]
    assert (record["action"], record["target"]) == ("set-priority", "job-1")
    api.node.replica.state = replace(api.node.state(), level=12)
    reply = await api.call("POST", path, json={"priority": 4}, headers=admin)
    assert reply.status == 422
    assert "being upgraded" in reply.json["detail"]
