"""A learner of a large ``distroml-run`` gets the other learners' reports only while it reads them."""

from __future__ import annotations

import asyncio

import pytest

from distroml.model import levels
from distroml.model.reports import NodeReport
from distroml.node.services.report_demand import KEEP_S, ReportDemand
from distroml.runtime.coordinator.monitoring.observations import Observations
from distroml.runtime.history.placement import Placement
from distroml.spec import FEW_HOSTS
from tests.builders import Log, node


class Scene:
    """The learner x, beside the voter v and the learner y."""

    def __init__(self, *, is_launched=True, nodes=FEW_HOSTS + 1, is_current=True, reads=False):
        self.now_s, self.asked, log = 0.0, 0, Log()
        for name in "vxy":
            log.ok(node(name))
        self.seen = Observations(name="x", monotonic=lambda: self.now_s, relays={"v"})
        self.demand = ReportDemand(
            "x",
            is_launched=is_launched,
            placement=lambda: Placement(levels.NEWEST, nodes, {"v"}, is_current),
            state=lambda: log.state,
            observations=self.seen,
            agent_reads=lambda: reads,
            changed=lambda: setattr(self, "asked", self.asked + 1),
            monotonic=lambda: self.now_s,
        )

    def hears(self, names):
        for name in names:
            self.seen.take(NodeReport(node=name, incarnation=1, sequence=1, at=0.0, slots=1))
        self.demand.on_reports()


@pytest.mark.parametrize(
    ("facts", "is_wanted"),
    [
        ({}, False),
        ({"nodes": 0, "is_current": False}, False),
        ({"nodes": FEW_HOSTS}, True),
        ({"is_launched": False}, True),
        ({"reads": True}, True),
    ],
)
def test_who_wants_them(facts, is_wanted):
    assert Scene(**facts).demand.wanted() == is_wanted


async def test_a_client_waits_for_them_and_they_are_dropped_before_they_grow_stale():
    scene = Scene()
    scene.hears("vx")
    gathering = asyncio.create_task(scene.demand.gather())
    await asyncio.sleep(0)
    assert (scene.asked, scene.demand.wanted(), gathering.done()) == (1, True, False)
    scene.hears("y")
    await asyncio.wait_for(gathering, 1.0)
    scene.now_s += KEEP_S
    for _ in ("at once", "and after one that was under way"):
        assert not scene.demand.wanted()
        assert sorted(scene.seen.view()) == ["v", "x"]
        scene.hears("y")
