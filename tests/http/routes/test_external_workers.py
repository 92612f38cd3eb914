"""The routes of external workers: what waiting costs, nodes that are behind, and projects."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from distroml.http.server.limits import HttpSettings
from distroml.model.accounts import Role
from tests.consensus.handlers.test_worker_groups import expire, register
from tests.http.callers import add_project, headers_of
from tests.http.node import WAIT_S, Api, MemoryNode, Raft, Reply, served

GROUP = "/api/worker-groups/g"


async def post(api: Api, verb: str, session: str = "0a", **fields: Any) -> Reply:
    body = {"rank": int(session[0]), "session": session, **fields}
    return await api.call("POST", f"{GROUP}/{verb}", json=body)


async def test_waiting_takes_no_request_slot_and_ends_with_a_death() -> None:
    node = MemoryNode(HttpSettings(requests_max=1))
    for session in ("0a", "1a", "2a"):
        node.apply(register(session, 3))
    async with served(node) as api, asyncio.timeout(WAIT_S):
        waiting = asyncio.gather(
            *(post(api, "barrier", one, name="b", round=0, wait_s=30) for one in ("0a", "1a"))
        )
        while (await api.get(GROUP)).json["missing"] != [2]:
            pass
        node.apply(expire("2a"))
        for reply in await waiting:
            assert reply.status == 409
            assert "'worker-2a' (rank 2)" in reply.json["detail"]


async def test_heartbeats_and_repeated_requests_stay_out_of_the_log(api: Api) -> None:
    api.node.apply(register("0a"))
    index = api.node.apply(register("1a")).index
    for _ in range(3):
        assert (await post(api, "heartbeat")).status == 200
        assert (await post(api, "barrier", name="b", round=0, wait_s=0)).json["missing"] == [1]
    assert api.node.state().index == index + 1


async def test_a_node_that_is_behind_fences_nobody(api: Api) -> None:
    api.node.apply(register("0a", 1))
    api.node.behind = lambda: api.node.apply(register("0b", 1))
    api.node.raft_view = Raft(leader=None)
    assert (await post(api, "heartbeat", "0b")).status == 503
    assert (await post(api, "barrier", "0b", name="b", round=0)).status == 503
    api.node.raft_view = Raft(leader="a")
    assert (await post(api, "barrier", "0b", name="b", round=0)).json["done"]


async def test_each_project_has_its_own_groups(api: Api) -> None:
    for project in ("vision", "speech"):
        add_project(api.node, project)
    vision, speech = (
        headers_of(api.node, vision=Role.SUBMIT),
        headers_of(api.node, speech=Role.SUBMIT),
    )
    body = {"worker_id": "w", "rank": 0, "world_size": 1}
    worker = (await api.call("POST", f"{GROUP}/register", json=body, headers=vision)).json
    assert worker["project"] == "vision"
    assert worker["session"].encode() not in (await api.get(GROUP, headers=vision)).body
    assert (await api.get("/api/worker-groups", headers=speech)).json == {"groups": []}
    for path in (GROUP, f"{GROUP}?project=vision"):
        assert (await api.get(path, headers=speech)).status == 404
    foreign = await api.call("POST", f"{GROUP}/register?project=vision", json=body, headers=speech)
    assert foreign.status == 404


@pytest.mark.parametrize(
    "wrong", [{"rank": 2}, {"world_size": 0}, {"port": 70_000}, {"worker_id": ""}, {"gpus": 1}]
)
async def test_a_bad_registration_names_the_field(api: Api, wrong: dict[str, Any]) -> None:
    reply = await post(api, "register", **{"worker_id": "w", "world_size": 2, **wrong})
    assert reply.status == 400
    assert next(iter(wrong)) in reply.json["detail"]
    assert not api.node.state().worker_groups
