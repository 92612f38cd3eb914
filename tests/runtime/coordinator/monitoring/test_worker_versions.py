"""While a cluster is upgraded: a generation has workers of one version, and the run goes on with the same state."""

from __future__ import annotations

import msgspec
import pytest

from distroml.model import NodeStatus, levels
from distroml.model import commands as c
from distroml.model.reports import NodeReport
from distroml.runtime.coordinator.decisions import WriteManifest
from distroml.runtime.coordinator.monitoring.observations import Observations
from distroml.runtime.coordinator.monitoring.worker_versions import (
    for_others,
    must_reserve,
    unreserved,
)
from distroml.runtime.coordinator.scheduling.placement import Request, describe
from distroml.runtime.coordinator.scheduling.scheduler import schedule
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from distroml.spec import Resources
from tests.builders import Log, members, node
from tests.runtime.coordinator.scenes import Scene, commit, names, only, reasons

OLD, NEW = 1, 2


def host(name: str, free: int, version: int) -> Host:
    return Host(node=name, incarnation=1, slots=free, free=free, worker_protocol=version)


def request(workers: int, **fields: object) -> Request:
    return Request(job_id="job", workers=workers, priority=0, submit_index=0, **fields)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("wanted", "where"),
    [
        (request(2), "2 workers on c(2)"),
        (request(3), "3 workers on a(2), b(1)"),
        (request(4, fewest=1), "3 workers on a(2), b(1)"),
        (request(2, survivors=members("a")), "2 workers on a(1), b(1)"),
        (request(2, spares=1), "2 workers on c(2)"),
    ],
    ids=["the newest", "where there is room", "most ranks", "where the state is", "no other spare"],
)
def test_a_gang_gets_nodes_of_one_version(wanted: Request, where: str) -> None:
    hosts = [host("a", 2, OLD), host("b", 1, OLD), host("c", 2, NEW)]
    placed = schedule([wanted], hosts).placements["job"]
    assert describe(placed.members) == where
    assert placed.spares == ()


def test_a_job_says_why_it_waits_and_starts_when_more_nodes_are_upgraded() -> None:
    hosts = [host("a", 1, OLD), host("b", 1, NEW)]
    assert schedule([request(2)], hosts).waiting["job"] == (
        "needs 2 slots; 2 of 2 are free: 1 on a, 1 on b; workers of different versions do not train together, and 1 of these slots at most "
        "are on nodes of one version: it starts when more nodes are upgraded"
    )
    assert schedule([request(2)], [host("a", 1, NEW), host("b", 1, NEW)]).placements.keys() == {
        "job"
    }


def mixed(*where: str, versions: dict[str, int], **fields: object) -> Scene:
    """A run on nodes that have one slot each, among others."""
    scene = Scene(*versions, slots=1).running(*where, **fields)
    for name, version in versions.items():
        scene.hears(name, *scene.reports[name].workers, worker_protocol=version)
    return scene


def drain(scene: Scene, name: str, *, stops: bool = False) -> None:
    status = c.SetNodeStatus(name=name, incarnation=1, status=NodeStatus.DRAINING, reason="asked")
    scene.log.ok(status, at=scene.wall_s)
    report = scene.reports[name]
    scene.hears(name, *report.workers, worker_protocol=report.worker_protocol, draining=stops)


def test_a_rank_moves_to_a_node_of_its_own_version() -> None:
    scene = mixed("a", "b", versions={"a": OLD, "b": OLD, "c": NEW, "d": OLD})
    drain(scene, "a")
    assert reasons(scene.step()) == ["generation 2 moves to 2 workers on d(1), b(1)"]


def test_a_run_goes_to_the_other_version_by_a_checkpoint_and_loses_no_step() -> None:
    scene = mixed("a", "b", versions={"a": OLD, "b": OLD, "c": NEW, "d": NEW})
    drain(scene, "a")
    assert names(scene.step()) == ["VacateGeneration"]
    for rank in (0, 1):
        scene.saves(rank, 17)
        scene.finish(rank, step=17, stopped=True, checkpoint_step=17)
    scene.step()
    commit(scene, only(scene.turn(), WriteManifest))
    scene.step()
    formed = only(scene.step(after_s=0.0), c.FormGeneration).generation
    assert (describe(formed.members), formed.resume_step) == ("2 workers on c(1), d(1)", 17)


def test_a_drained_run_trains_on_where_the_other_version_has_no_room_for_all() -> None:
    scene = mixed("a", "b", versions={"a": OLD, "b": OLD, "c": NEW})
    drain(scene, "a")
    assert scene.turn() == []


def test_a_run_saves_its_state_when_one_of_its_nodes_stops_to_be_upgraded() -> None:
    scene = mixed("a", "b", versions={"a": OLD, "b": OLD, "c": NEW})
    drain(scene, "a", stops=True)
    assert names(scene.step()) == ["VacateGeneration"]


@pytest.mark.parametrize(
    ("version", "grows"), [(OLD, ["generation 2 grows to 2 workers on a(1), b(1)"]), (NEW, [])]
)
def test_a_run_grows_onto_nodes_of_its_own_version(version: int, grows: list[str]) -> None:
    resources = Resources(workers=2, min_workers=1)
    scene = mixed("a", versions={"a": OLD, "b": version}, resources=resources)
    scene.passes(10.0)
    assert reasons(scene.turn()) == grows


# --- leaders of the first version ------------------------------------------------------------------------------


def report(name: str, **fields: object) -> NodeReport:
    return NodeReport(node=name, incarnation=1, sequence=1, at=0.0, slots=2, **fields)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("level", "others", "heard", "reserves"),
    [
        (levels.FIRST, {"b": 1}, {"b": OLD}, True),
        (levels.FIRST, {"b": 1}, {}, True),
        (levels.FIRST, {"b": 1}, {"b": NEW}, False),
        (levels.FIRST, {"b": 0}, {"b": OLD}, False),
        (levels.FIRST, {"b": 1, "c": 1}, {"b": NEW, "c": OLD}, True),
        (levels.NEWEST, {"b": 1}, {"b": OLD}, False),
    ],
    ids=[
        "older workers",
        "not heard yet",
        "all upgraded",
        "no slots",
        "one is left",
        "declared done",
    ],
)
def test_a_node_keeps_its_slots_from_leaders_of_the_first_version(
    level: int, others: dict[str, int], heard: dict[str, int], reserves: bool
) -> None:
    log = Log(level=level)
    log.ok(node("a"))
    for name, slots in others.items():
        log.ok(node(name, slots=slots))
    reports = {name: report(name, worker_protocol=version) for name, version in heard.items()}
    assert must_reserve("a", log.state, reports.get) is reserves


def test_a_node_that_has_left_is_no_reason_to_keep_slots() -> None:
    log = Log(level=levels.FIRST)
    log.ok(node("b"))
    left = c.SetNodeStatus(name="b", incarnation=1, status=NodeStatus.LEFT, reason="stopped")
    log.ok(left)
    assert not must_reserve("a", log.state, {}.get)


def test_leaders_that_know_of_versions_leave_out_what_takes_the_slots() -> None:
    real = Scene("a").running("a").reports["a"]
    told = for_others(real, upgrading=True)
    assert len(told.workers) == len(real.workers) + real.slots
    assert unreserved(told) == real
    seen = Observations(name="b", monotonic=lambda: 0.0)
    assert seen.receive("a", msgspec.msgpack.encode(told)).reports == (real,)
    relayed = Observations(name="c", monotonic=lambda: 0.0, relays=frozenset("b"))
    assert relayed.receive("b", msgspec.msgpack.encode([told])).reports == (real,)
