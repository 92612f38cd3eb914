"""Ranks of one generation are on nodes that reach each other."""

from __future__ import annotations

import pytest

from distroml.model.reports import ALL_NODES, Reach
from distroml.runtime.coordinator.scheduling.placement import Request, describe
from distroml.runtime.coordinator.scheduling.scheduler import schedule
from distroml.runtime.coordinator.scheduling.topology.connectivity import (
    reachable_from,
    reachable_groups,
)
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from distroml.spec import Resources
from tests.runtime.coordinator.scenes import Scene, reasons


def host(name: str, *apart: str, slots: int = 2) -> Host:
    return Host(node=name, incarnation=1, slots=slots, free=slots, apart=apart)


def request(workers: int, job_id: str = "job", **fields: object) -> Request:
    return Request(job_id=job_id, workers=workers, priority=0, submit_index=0, **fields)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("hosts", "groups"),
    [
        ([host("a"), host("b")], ["ab"]),
        ([host("a"), host("b", "a")], ["a", "b"]),
        ([host("a"), host("b", "a", "c"), host("c")], ["ac", "b"]),
        ([host("a", "b"), host("b", "a"), host("c", ALL_NODES)], ["a", "b", "c"]),
        ([host("a", "c", "d"), host("b", "c", "d"), host("c"), host("d")], ["ab", "cd"]),
        ([host("a"), host("b", "gone")], ["ab"]),
    ],
    ids=["all", "one way is enough", "one is cut off", "nobody", "two networks", "a former node"],
)
def test_groups_that_reach_each_other(hosts: list[Host], groups: list[str]) -> None:
    assert sorted(map(sorted, reachable_groups(hosts))) == sorted(map(list, groups))


def test_a_gang_goes_where_its_ranks_can_meet() -> None:
    hosts = [host("a"), host("b", ALL_NODES, slots=3), host("c")]
    plan = schedule([request(4), request(3, "alone"), request(1, "third")], hosts)
    assert describe(plan.placements["job"].members) == "4 workers on a(2), c(2)"
    assert describe(plan.placements["alone"].members) == "3 workers on b(3)"


def test_spares_can_meet_the_ranks() -> None:
    placed = schedule([request(2, spares=1)], [host("a"), host("b", "a")]).placements["job"]
    assert (describe(placed.members), placed.spares) == ("2 workers on b(2)", ())


def test_a_job_that_can_never_meet_says_so_and_lets_others_pass() -> None:
    plan = schedule([request(4, "a-large"), request(2)], [host("a"), host("b", "a")])
    assert "more than nodes offer that reach each other" in plan.waiting["a-large"]
    assert "job" in plan.placements


def test_a_job_that_waits_for_room_says_where_the_slots_are() -> None:
    taken = Host(node="a", incarnation=1, slots=2, free=1)
    waiting = schedule([request(2)], [taken, host("b", "a", slots=1)]).waiting["job"]
    assert "1 of these slots at most are on nodes that do" in waiting


def test_a_run_grows_only_onto_nodes_that_its_ranks_reach() -> None:
    hosts = {"a": host("a"), "b": host("b", "a"), "c": host("c")}
    assert reachable_from(hosts, ["a"]).keys() == {"a", "c"}
    scene = Scene("a", "b", slots=1).running("a", resources=Resources(workers=2, min_workers=1))
    scene.turn()
    scene.passes(10.0)
    scene.hears("b", reach=Reach(apart=("a",)))
    assert reasons(scene.turn()) == []
    scene.hears("b")
    assert reasons(scene.turn()) == ["generation 2 grows to 2 workers on a(1), b(1)"]


def test_nothing_is_placed_before_a_new_node_has_tried_the_others() -> None:
    scene = Scene("a", "b", slots=1)
    scene.submitted(workers=2)
    scene.hears("b", reach=Reach(settled=False))
    assert reasons(scene.turn()) == []
    scene.hears("b")
    assert reasons(scene.turn()) == ["generation 1: 2 workers on a(1), b(1)"]
