"""The routes of projects: usage, retries and refusals."""

from __future__ import annotations

from msgspec.structs import replace

from distroml.http.metrics.jobs import MAX_JOBS
from distroml.model.accounts import Role
from tests.http.callers import add_project, headers_of
from tests.http.node import Api, MemoryNode


async def test_a_member_sees_the_usage_of_their_project_alone(api: Api, node: MemoryNode) -> None:
    add_project(node, "vision")
    node.run(node.submit("job-1", project="vision"))
    node.submit("job-2", project="vision")
    node.run(node.submit("job-3"))
    listed = await api.get("/api/projects", headers=headers_of(node, vision=Role.READ))
    [usage] = (one["usage"] for one in listed.json["projects"])
    assert [usage[name] for name in ("slots", "running_jobs", "queued_jobs", "jobs")] == [
        2,
        1,
        1,
        2,
    ]


async def test_a_retry_gets_the_first_answer(api: Api) -> None:
    for method, path, body, status in (
        ("POST", "", {"name": "vision"}, 201),
        ("DELETE", "/vision", None, 204),
    ):
        for _ in range(2):
            reply = await api.call(
                method, f"/api/projects{path}", json=body, headers={"Idempotency-Key": method}
            )
            assert reply.status == status


async def test_a_misspelt_limit_is_refused(api: Api) -> None:
    reply = await api.call("PATCH", "/api/projects/default", json={"quota": {"slot": 1}})
    assert (reply.status, reply.json["field"]) == (400, "quota.slot")


async def test_a_job_beyond_the_quota_is_forbidden(api: Api) -> None:
    await api.call("PATCH", "/api/projects/default", json={"quota": {"slots": 1}})
    reply = await api.call("POST", "/api/jobs", json={"resources": {"workers": 2}})
    assert reply.status == 403
    assert "a quota of 1 slot" in reply.json["detail"]


async def test_a_script_counts_as_gpus_only_if_it_names_some(api: Api, node: MemoryNode) -> None:
    node.run(node.submit("job-1", script="python train.py"))
    node.run(node.submit("job-2", script="python train.py", env={"CUDA_VISIBLE_DEVICES": "0,1"}))
    for limit in (8, None):
        reply = await api.call("PATCH", "/api/projects/default", json={"quota": {"gpus": limit}})
        assert reply.json["usage"]["gpus"] == 2


async def test_a_long_line_hides_no_running_job_from_the_metrics(
    api: Api, node: MemoryNode
) -> None:
    add_project(node, "vision")
    for number in range(MAX_JOBS):
        node.submit(f"job-{number}")
    node.run(node.submit("job-late", project="vision"))
    assert b"job-late" in (await api.get("/metrics")).body


async def test_usage_over_time_includes_running_jobs_and_only_own_projects(
    api: Api, node: MemoryNode
) -> None:
    add_project(node, "vision")
    node.run(node.submit("job-1", project="vision"))
    node.run(node.submit("job-2"))
    jobs = {name: replace(job, changed_at=0.0) for name, job in node.state().jobs.items()}
    node.replica.state = replace(node.state(), jobs=jobs)
    reply = await api.get("/api/usage?days=3", headers=headers_of(node, vision=Role.READ))
    [vision] = reply.json["projects"]
    assert (vision["project"], len(reply.json["days"])) == ("vision", 3)
    assert vision["slot_seconds"][0] == 2 * 86_400
    assert vision["gpu_seconds"] == [0, 0, 0]


async def test_usage_over_time_waits_for_the_upgrade(api: Api, node: MemoryNode) -> None:
    node.replica.state = replace(node.state(), level=12)
    assert "upgrade is finished" in (await api.get("/api/usage")).json["detail"]
