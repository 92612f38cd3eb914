"""The upgrade over HTTP: who holds it back, and its end."""

from __future__ import annotations

from msgspec.structs import replace

from distroml.consensus.state import ClusterState
from distroml.model import NodeStatus, levels
from distroml.model.commands import SetNodeStatus
from distroml.model.reports import NodeReport
from tests.http.node import Api, MemoryNode, Observed


def older(node: MemoryNode, *names: str) -> None:
    """A cluster at the first level; these nodes are voters that run what is older than this version."""
    node.replica.state = ClusterState()
    node.raft_view = replace(node.raft_view, voters=names)
    for name in names:
        node.register(name)
        hear(node, name, levels.FIRST)


def hear(node: MemoryNode, name: str, level: int, incarnation: int = 1) -> None:
    report = NodeReport(
        node=name, incarnation=incarnation, sequence=1, at=0.0, slots=4, level=level, version="1.2"
    )
    node.reports[name] = Observed(report)


async def test_upgrade_can_finish_once_all_nodes_support_the_new_level(api: Api) -> None:
    older(api.node, "a", "b")
    hear(api.node, "a", levels.NEWEST)
    shown = (await api.get("/api/cluster")).json
    assert (shown["level"], shown["newest_level"], shown["can_finish"]) == (1, levels.NEWEST, False)
    assert [one["holds_back"] for one in shown["nodes"]] == [
        "",
        "it knows level 1: install the new version there and restart it",
    ]
    assert shown["coming"][0] == {"level": 2, "brings": levels.INTRODUCED[2]}
    refused = await api.call("POST", "/api/cluster/upgrade")
    assert refused.status == 409
    assert "b: it knows level 1: install" in refused.json["detail"]
    assert "a:" not in refused.json["detail"]
    hear(api.node, "b", levels.NEWEST)
    assert (await api.get("/api/cluster")).json["can_finish"]
    for _ in range(2):
        done = (await api.call("POST", "/api/cluster/upgrade")).json
        assert (done["level"], done["can_finish"]) == (levels.NEWEST, False)
    assert len([one for one in api.node.proposed if type(one).__name__ == "RaiseLevel"]) == 1


async def test_voters_must_be_heard_and_learners_that_are_gone_need_not(api: Api) -> None:
    older(api.node, "a", "b")
    for name in "ab":
        hear(api.node, name, levels.NEWEST)
    api.node.register("learner")
    assert "start it" in (await api.call("POST", "/api/cluster/upgrade")).json["detail"]
    for name in ("learner", "b"):
        gone = SetNodeStatus(name=name, incarnation=1, status=NodeStatus.LEFT, reason="stopped")
        api.node.apply(gone)
    refused = (await api.call("POST", "/api/cluster/upgrade")).json["detail"]
    assert "b: it does not report" in refused
    assert "learner" not in refused


async def test_what_a_node_said_in_an_earlier_life_does_not_count(api: Api) -> None:
    older(api.node, "a")
    hear(api.node, "a", levels.NEWEST, incarnation=0)
    assert (await api.call("POST", "/api/cluster/upgrade")).status == 409


async def test_a_job_that_needs_more_than_all_nodes_know_names_the_field(api: Api) -> None:
    older(api.node, "a")
    spec = {"name": "x", "time_limit_s": 60}
    refused = await api.call("POST", "/api/jobs", json=spec)
    assert (refused.status, refused.json["field"]) == (422, "time_limit_s")
    assert "distroml upgrade finish" in refused.json["detail"]
    assert (await api.call("POST", "/api/jobs", json={**spec, "time_limit_s": None})).status == 201


async def test_a_node_whose_state_differs_is_shown(api: Api) -> None:
    api.node.differs = {"b": 17}
    shown = (await api.get("/api/cluster")).json
    assert shown["differing"] == [{"node": "b", "index": 17}]
