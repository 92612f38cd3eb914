"""Jobs that ask to be packed or spread, played through the reconciler and the state machine."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from distroml.errors import InvalidSpec
from distroml.model import FailureKind, JobStatus, levels
from distroml.model.nodes.inventory import Inventory
from distroml.model.reports import WorkerFailure
from distroml.spec import Distributed, Resources, Topology, convert_spec
from tests.builders import drain, fail, node
from tests.runtime.coordinator.gpu_scenes import GpuScene
from tests.runtime.coordinator.racks import Racks
from tests.runtime.coordinator.scenes import names, why_waiting
from tests.runtime.coordinator.scheduling.test_sharing import PREEMPTS

ONE_RACK = Topology(pack="rack", required=True)
HALVES = Topology(spread="rack", required=True)
JOB = "default-job"


def on(scene: Racks, job_id: str, name: str, workers: int = 1, **fields: Any) -> Racks:
    scene.queue(job_id, workers, node_selector=f"node={name}", **fields).settle()
    return scene


def joins(scene: Racks, name: str, slots: int = 2) -> None:
    scene.labels[name] = {"rack": name[0]}
    scene.log.ok(node(name, slots=slots), at=scene.wall_s)
    scene.hears(name)


@pytest.mark.parametrize(
    ("fields", "field", "said"),
    [
        ({"topology": {"pack": "racks"}}, "topology.pack", "zone, rack, switch"),
        ({"topology": {"required": True}}, "topology.required", "needs topology.pack or"),
        ({"topology": {"pack": "rack", "spread": "rack"}}, "topology.spread", "something smaller"),
        ({"topology": {"pack": "rack", "spread": "zone"}}, "topology.spread", "something smaller"),
        (
            {"topology": {"spread": "rack"}, "script": "python a.py", "resources": {"nodes": 1}},
            "topology.spread",
            "needs several nodes",
        ),
    ],
)
def test_what_cannot_be_met_is_refused(fields: dict[str, Any], field: str, said: str) -> None:
    with pytest.raises(InvalidSpec, match=said) as refused:
        convert_spec(fields)
    assert refused.value.field == field


def test_topology_is_refused_during_an_upgrade() -> None:
    assert levels.beyond(13, convert_spec({"topology": {"pack": "rack"}})) == "topology"


def test_a_job_waits_for_one_rack_and_is_not_passed() -> None:
    scene = on(on(Racks("x1 x2 y1 y2 z1"), "default-x", "x1"), "default-y", "y1")
    scene.queue(JOB, 4, topology=ONE_RACK).queue("default-small", 2).queue("default-next").settle()
    assert why_waiting(scene)[JOB] == (
        "needs 4 slots in one rack; 6 of 10 are free: 1 on x1, 2 on x2, 1 on y1, 2 on y2; "
        "as they lie, it could use 3 of them"
    )
    assert scene.racks_of("default-small") == "zz", "that rack could never hold it"
    assert why_waiting(scene)["default-next"].endswith(f"ahead of it: {JOB}")
    scene.end("default-y").settle()
    assert scene.racks_of(JOB) == "yyyy"
    assert scene.job(JOB).generation.reason.endswith("; in rack y")


@pytest.mark.parametrize(
    ("nodes", "topology", "said"),
    [
        ("x1 y1", ONE_RACK, "the nodes hold 2 in that way, so other jobs go first"),
        ("x1 x2", HALVES, "needs 4 slots, at most 2 in each rack"),
        ("x1 n1", ONE_RACK, "no label rack on n1 (add it to --labels"),
        ("n1 n2", HALVES, "no label rack on n1, n2"),
    ],
)
def test_a_job_that_could_never_start_says_so_and_holds_nobody_up(
    nodes: str, topology: Topology, said: str
) -> None:
    scene = Racks(nodes)
    assert scene.queue(JOB, 4, topology=topology).queue("default-2", 3).settle() == {"default-2": 3}
    assert said in why_waiting(scene)[JOB]


@pytest.mark.parametrize(
    ("nodes", "said"),
    [("x1 y1", "over 2 racks with up to 2 in one"), ("n1 n2", "its nodes have no label rack")],
)
def test_a_preference_that_is_not_met_shows(nodes: str, said: str) -> None:
    scene = Racks(nodes)
    scene.queue(JOB, 4, topology=Topology(pack="rack")).settle()
    assert scene.job(JOB).generation.reason.endswith(said)


def test_a_job_leaves_its_rack_only_as_a_whole() -> None:
    scene = Racks("x1 x2 x3 y1 y2 y3 y4")
    scene.queue(JOB, 4, topology=ONE_RACK).settle()
    scene.goes("x1")
    scene.settle()
    assert set(scene.nodes_of(JOB)) == {"x2", "x3"}
    scene.goes("x2")
    scene.settle()
    assert scene.racks_of(JOB) == "yyyy"


def test_packed_job_waits_for_the_slot_of_its_own_failed_rank() -> None:
    scene = Racks("x1 y1")
    scene.queue(JOB, 2, topology=ONE_RACK).settle()
    ending, survivor = scene.reports["x1"].workers
    scene.log.ok(fail(JOB, 1), at=scene.wall_s)
    scene.hears(
        "x1",
        survivor,
        replace(
            ending, failure=WorkerFailure(kind=FailureKind.ERROR, error="x", traceback="", at=0.0)
        ),
    )
    scene.turn()
    assert "FormGeneration" not in names(scene.turn(after_s=1.0))
    assert why_waiting(scene)[JOB] == "more slots are about to be free on x1"


def test_an_elastic_job_grows_only_in_its_rack_and_keeps_its_spare_there() -> None:
    scene = on(Racks("x1 y1"), "default-y", "y1")
    resources = Resources(workers=3, min_workers=2, spares=1)
    scene.queue(JOB, resources=resources, topology=ONE_RACK).settle()
    scene.end("default-y").settle()
    assert (scene.racks_of(JOB), scene.job(JOB).generation.spares) == ("xx", ())
    joins(scene, "x2")
    scene.settle()
    assert scene.racks_of(JOB) == "xxx"
    assert [one.node for one in scene.job(JOB).generation.spares] == ["x2"]


def test_a_spread_job_continues_with_half_and_grows_into_another_rack() -> None:
    scene = Racks("x1 x2 y1")
    scene.queue(JOB, resources=Resources(workers=4, min_workers=2), topology=HALVES).settle()
    assert scene.racks_of(JOB) == "xxyy"
    scene.goes("y1")
    scene.settle()
    assert scene.racks_of(JOB) == "xx"
    joins(scene, "z1", 4)
    scene.settle()
    assert scene.racks_of(JOB) == "xxzz"


def test_an_odd_job_that_is_spread_pays_a_piece_for_its_copies() -> None:
    scene = Racks("x1 x2 x3 y1 y2", slots=1)
    scene.queue(JOB, 5, topology=HALVES, distributed=Distributed(strategy="zero")).settle()
    assert "all copies" not in scene.job(JOB).generation.reason
    scene.end(JOB).queue("default-2", 5, distributed=Distributed(strategy="zero")).settle()
    assert "all copies in rack x" in scene.job("default-2").generation.reason


@pytest.mark.parametrize(("topology", "racks"), [(ONE_RACK, "xx"), (HALVES, "xy")])
def test_a_drained_rank_moves_within_what_is_required(topology: Topology, racks: str) -> None:
    scene = Racks("x1 y1" if topology is HALVES else "x1 x2", slots=1)
    scene.queue(JOB, 2, topology=topology).settle()
    assert scene.racks_of(JOB) == racks
    joins(scene, "y2", 1)
    scene.log.ok(drain("x1"))
    scene.settle()
    assert "x1" in scene.nodes_of(JOB)
    joins(scene, "x3", 1)
    scene.settle()
    assert (scene.racks_of(JOB), scene.job(JOB).restarts) == (racks, 0)
    assert "x1" not in scene.nodes_of(JOB)


def test_a_drained_job_saves_its_state_if_only_another_rack_has_room() -> None:
    scene = Racks("x1 x2", slots=1)
    scene.queue(JOB, 2, topology=ONE_RACK).settle()
    joins(scene, "y1")
    scene.log.ok(drain("x1"))
    assert "VacateGeneration" in names(scene.turn())


@pytest.mark.parametrize(
    ("topology", "victims"), [(ONE_RACK, ["vision-x1"]), (HALVES, ["vision-y1"])]
)
def test_only_those_are_preempted_whose_slots_are_of_use(
    topology: Topology, victims: list[str]
) -> None:
    scene = Racks("x1 x2 y1", vision={"preemption": PREEMPTS})
    for name in ("y1", "x1") if topology is HALVES else ("x1", "y1"):
        on(scene, f"vision-{name}", name, 2)
    assert scene.queue("vision-job", 4, topology=topology, priority=1).victims() == victims
    assert scene.job("vision-job").status is JobStatus.RUNNING


def test_only_slots_with_a_gpu_count_for_a_rack() -> None:
    scene = GpuScene(a=1, b=2, c=2, d=2)
    for name, rack in zip("abcd", "xxyy", strict=True):
        scene.reported[name] = {"inventory": Inventory(labels={"rack": rack})}
    assert scene.queue("packed", 4, topology=ONE_RACK).settle().gpus("packed") == [
        "c0",
        "c1",
        "d0",
        "d1",
    ]
    assert not scene.queue("spread", 4, topology=HALVES).settle().gpus("spread")
    assert why_waiting(scene)["spread"].startswith("needs 4 GPUs, at most 2 in each rack; 3 of 7")
    assert scene.end("packed").settle().gpus("spread") == ["b0", "b1", "c0", "c1"]


def test_no_second_rack_is_emptied_while_the_victims_of_the_first_leave() -> None:
    scene = Racks("x1 x2 y1 y2", vision={"preemption": PREEMPTS})
    for name in ("x1", "y1", "x2", "y2"):
        on(scene, f"vision-{name}", name, 2)
    victims = scene.queue("vision-job", 4, topology=ONE_RACK, priority=1).victims()
    rack = scene.racks_of("vision-job")[0]
    assert victims == [f"vision-{rack}1", f"vision-{rack}2"]
