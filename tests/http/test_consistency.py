"""``?consistency=``: which reads wait for the leader's word, and what they answer without one."""

from __future__ import annotations

import pytest

from tests.http.callers import add_project
from tests.http.node import Api, Raft


async def test_a_linearizable_read_without_a_leader_is_refused_and_a_local_one_is_not(
    api: Api,
) -> None:
    api.node.raft_view = Raft(leader=None, role="candidate")
    refused = await api.get("/api/jobs?consistency=linearizable")
    assert (refused.status, refused.json["type"]) == (503, "/problems/unavailable")
    assert (await api.get("/api/jobs")).status == 200


async def test_an_unknown_consistency_is_named(api: Api) -> None:
    refused = await api.get("/api/jobs?consistency=eventual")
    assert (refused.status, refused.json["field"]) == (400, "consistency")


@pytest.mark.parametrize("what", ["", "/metrics", "/incidents"])
async def test_a_job_that_another_node_took_a_moment_ago_is_found(api: Api, what: str) -> None:
    api.node.behind = api.node.submit
    assert (await api.get(f"/api/jobs/job-1{what}")).status == 200
    assert (await api.get(f"/api/jobs/job-1{what}")).status == 200
    assert api.node.barriers == 1


async def test_without_a_leader_an_unknown_job_is_just_that(api: Api) -> None:
    api.node.raft_view = Raft(leader=None, role="candidate")
    refused = await api.get("/api/jobs/job-1")
    assert (refused.status, refused.json["type"]) == (404, "/problems/not-found")


async def test_a_project_that_was_just_made_at_another_node_takes_a_job(api: Api) -> None:
    api.node.behind = lambda: add_project(api.node, "vision")
    assert (await api.call("POST", "/api/jobs", json={"project": "vision"})).status == 201
