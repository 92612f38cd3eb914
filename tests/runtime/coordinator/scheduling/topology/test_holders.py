"""Jobs whose state is in pieces: where their ranks go, how they leave nodes, and what they recover from."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from distroml.model import Generation
from distroml.model import commands as c
from distroml.model.reports import Marks, WorkerPhase
from distroml.runtime.coordinator.decisions import WriteManifest
from distroml.runtime.coordinator.scheduling.topology.holders import Affinity, grouped
from distroml.spec import Distributed, MeshShape, Resources
from tests.runtime.coordinator.monitoring.test_worker_versions import drain
from tests.runtime.coordinator.scenes import Scene, commit, names, only

ZERO, HSDP = Distributed(strategy="zero"), Distributed(strategy="hsdp")
UNCOPIED = Distributed(strategy="zero", copies=1)


def formed(scene: Scene) -> Generation:
    generation: Generation = only(scene.step(), c.FormGeneration).generation
    return generation


def where(generation: Generation) -> str:
    return "".join(member.node for member in generation.members)


def lose(scene: Scene, *ranks: int) -> None:
    for rank in ranks:
        scene.dies(rank)
    only(scene.step(), c.FailGeneration)


@pytest.mark.parametrize(
    ("distributed", "nodes"),
    [
        (ZERO, "aabc"),
        (HSDP, "aabb"),
        (Distributed(strategy="hybrid", mesh=MeshShape(shard=2, tensor=2)), "aabb"),
        (Distributed(strategy="tensor"), "aabc"),
        (Distributed(strategy="tensor", copies=1), "aaaa"),
    ],
)
def test_groups_share_a_node_unless_copies_need_more(distributed: Distributed, nodes: str) -> None:
    assert where(formed(Scene(*"abc", slots=4).submitted(distributed=distributed))) == nodes


def test_a_replacement_goes_to_its_group() -> None:
    scene = Scene(*"abc").running(*"aabb", distributed=HSDP)
    lose(scene, 1)
    assert where(formed(scene)) == "aabb"


def test_a_drained_group_moves_as_one() -> None:
    scene = Scene(*"abcd").running(*"aabb", distributed=HSDP)
    drain(scene, "a")
    assert where(formed(scene)) == "ccbb"


@settings(deadline=None)
@given(st.text("abcd", min_size=8, max_size=8), st.sets(st.integers(0, 7)), st.text("abcde"))
def test_grouping_moves_only_newcomers_and_only_to_free_slots(
    nodes: str, joining: set[int], free: str
) -> None:
    slots = Counter(nodes + free)
    found = grouped(Affinity((4, 2), workers=8, copies=2), nodes, joining, slots)
    assert all(found[rank] == nodes[rank] for rank in {*range(8)} - joining)
    assert Counter(found) <= slots
    assert len(set(found)) >= min(2, len(set(nodes)))


def test_a_job_says_when_its_copies_are_on_one_node() -> None:
    scene = Scene("a").submitted(workers=2, distributed=ZERO)
    assert "all copies on node a: its loss costs the steps since" in formed(scene).reason


@pytest.mark.parametrize(
    ("nodes", "fields", "drained", "stops", "decided"),
    [
        ("abcd", {}, "a", False, ["FormGeneration"]),
        ("abcde", {}, "ab", False, ["VacateGeneration"]),
        ("abcd", {}, "ab", False, []),
        ("abc", {}, "ab", True, ["VacateGeneration"]),
        ("abcd", {"distributed": UNCOPIED}, "a", False, ["VacateGeneration"]),
        ("abc", {"resources": Resources(3, 1)}, "a", False, ["FormGeneration"]),
        ("abc", {"resources": Resources(3, 1)}, "ab", False, ["VacateGeneration"]),
    ],
    ids=["buddy stays", "both go", "no room", "both stop", "no buddy", "shrinks", "shrinks far"],
)
def test_ranks_hand_over_only_if_each_piece_has_a_holder_that_stays(
    nodes: str, fields: dict[str, Any], drained: str, stops: bool, decided: list[str]
) -> None:
    scene = Scene(*nodes, slots=1).running(*"abc", **{"distributed": ZERO} | fields)
    for name in drained:
        drain(scene, name, stops=stops)
    assert names(scene.step()) == decided


def test_survivors_with_all_pieces_go_on_from_their_step() -> None:
    scene = Scene(*"abc").running(*"aabb", distributed=ZERO)
    lose(scene, 0, 1)
    assert formed(scene).resume_step == 10


def test_without_a_holder_the_newest_checkpoint_is_committed_first() -> None:
    scene = Scene(*"abc").running(*"aabb", distributed=ZERO)
    for rank in range(4):
        scene.saves(rank, 8)
    lose(scene, 0, 2)
    decisions = scene.turn()
    assert names(decisions) == ["WriteManifest"]
    commit(scene, only(decisions, WriteManifest))
    generation = formed(scene)
    assert generation.resume_step == 8
    assert generation.reason.endswith("step 8, since a piece of its state has no holder left")


def test_ranks_that_found_less_than_promised_are_not_promised_it_again() -> None:
    scene = Scene(*"abc").running(*"aabb", distributed=ZERO)
    lose(scene, 0)
    formed(scene)
    scene.train(phase=WorkerPhase.PARKED, bereft=True, has_state=True, parked_at=scene.wall_s)
    scene.change(0, worker=9)
    only(scene.step(), c.FailGeneration)
    assert formed(scene).resume_step == 0


def test_a_rank_that_was_to_leave_stays_if_another_holder_dies_meanwhile() -> None:
    scene = Scene(*"abcd", slots=1).running(*"bcd", distributed=ZERO)
    drain(scene, "d")
    assert where(formed(scene)) == "bca"
    scene.hears("a", scene.worker(2, phase=WorkerPhase.CONNECTING))
    lose(scene, 0)
    generation = formed(scene)
    assert (where(generation), generation.joining) == ("acd", (0,))


@pytest.mark.parametrize(
    ("lost", "told_step", "steps_lost"),
    [((0,), 0, [0, 10]), ((0, 2), 10, [10, 0])],
    ids=["the survivors were gone too", "survivors had yet to go back"],
)
def test_steps_are_lost_once_if_a_recovery_fails_too(
    lost: tuple[int, ...], told_step: int, steps_lost: list[int]
) -> None:
    scene = Scene(*"abc").running(*"aabb", distributed=ZERO)
    lose(scene, *lost)
    formed(scene)
    scene.train(told_step, phase=WorkerPhase.PARKED, bereft=True, parked_at=scene.wall_s)
    only(scene.step(), c.FailGeneration)
    formed(scene)
    assert [one.steps_lost for one in scene.job().incidents] == steps_lost


def test_steps_that_the_ranks_replay_count_as_lost() -> None:
    scene = Scene(*"abc").running(*"aabb", distributed=Distributed(strategy="local_sgd"))
    lose(scene, 0)
    assert formed(scene).resume_step == 10
    scene.train(4, marks=Marks(resume_step=4))
    only(scene.step(), c.MarkRunning)
    assert scene.job().incidents[0].steps_lost == 6
