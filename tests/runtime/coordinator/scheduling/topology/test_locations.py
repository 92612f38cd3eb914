"""The labels of nodes reach the log, and from there the ranks."""

from __future__ import annotations

from msgspec.structs import replace

from distroml.consensus.state import decode_state, encode_state
from distroml.model.commands.cluster import LocateNode
from distroml.model.nodes.locations import Location
from distroml.runtime.agent.assignment import next_join
from tests.builders import node
from tests.runtime.coordinator.racks import Racks
from tests.runtime.coordinator.scenes import names


def test_a_location_is_recorded_once_and_follows_the_labels() -> None:
    scene = Racks("x1 n1")
    assert names(scene.step()) == ["LocateNode"]
    assert not scene.step()
    assert decode_state(encode_state(scene.log.state)).nodes["x1"].location == Location(rack="x")
    scene.log.ok(node("x1", incarnation=2))
    assert scene.log.state.nodes["x1"].location == Location(rack="x")
    stale = LocateNode(name="x1", incarnation=1, location=Location(), reason="")
    assert scene.log(stale).outcome.error == "stale-proposer"
    scene.labels["x1"] = {}
    scene.hears("x1", incarnation=2)
    scene.step()
    assert scene.log.state.nodes["x1"].location == Location()


def test_labels_count_once_an_upgrade_is_finished() -> None:
    scene = Racks("x1 y1")
    newest = scene.log.state.level
    scene.log.state = replace(scene.log.state, level=13)
    scene.queue("default-1", 2).settle()
    assert not scene.job("default-1").generation.locations
    assert scene.log.state.nodes["x1"].location == Location()
    scene.log.state = replace(scene.log.state, level=newest)
    assert names(scene.step()) == ["LocateNode", "LocateNode"]


def test_ranks_are_told_where_all_of_them_are_if_that_differs() -> None:
    scene = Racks("x1 y1")
    scene.queue("default-1", 2).queue("default-2", 1).settle()
    told = next_join(scene.job("default-1"), 0).rank_locations
    assert told == (Location(rack="x"), Location(rack="y"))
    assert not next_join(scene.job("default-2"), 0).locations
