"""A drain with a deadline: the log has it by the drained node's own clock."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distroml.model import commands as c
from distroml.model.reports import NodeReport
from tests.http.node import Api, Observed

PATH = "/api/cluster/nodes/a/drain"


async def test_the_earliest_deadline_stays_until_the_drain_is_undone(api: Api) -> None:
    async def deadline(**body: object) -> float | None:
        assert (await api.call("POST", PATH, json=body)).status == 200
        return api.node.state().nodes["a"].drain_deadline

    heard = NodeReport(node="a", incarnation=1, sequence=1, at=990.0, slots=4)
    api.node.reports["a"] = Observed(heard, age_s=10.0)
    assert await deadline() is None
    assert await deadline(deadline_s=600) == 1600
    earliest = await deadline(deadline_s=120)
    assert earliest == 1120
    await api.node.propose(c.RegisterNode(name="a", incarnation=2, http="http://a", slots=1), 1.0)
    assert [await deadline(deadline_s=600), await deadline()] == [earliest, earliest]
    assert await deadline(drain=False) is None


@pytest.mark.parametrize(
    "body",
    [
        {"deadline_s": -1},
        {"deadline_s": 1e9},
        {"deadline_s": "2m"},
        {"deadline_s": 9, "drain": False},
    ],
)
async def test_a_bad_deadline_drains_nothing(api: Api, body: object) -> None:
    assert (await api.call("POST", PATH, json=body)).status == 400
    assert not api.node.state().nodes["a"].drained


async def test_a_cluster_that_is_being_upgraded_refuses_it(api: Api) -> None:
    api.node.replica.state = replace(api.node.state(), level=9)
    refused = await api.call("POST", PATH, json={"deadline_s": 120})
    assert "distroml upgrade finish" in refused.json["detail"]
    assert not api.node.state().nodes["a"].drained
