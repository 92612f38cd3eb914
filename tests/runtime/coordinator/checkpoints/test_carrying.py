"""A script's snapshot goes through a planned change in the store, or in the memory of the nodes that stay."""

from __future__ import annotations

from typing import Any

import pytest

from distroml.model import commands as c
from distroml.model.commands.checkpoints import DropStates
from distroml.model.commands.pausing import PauseJob, ReleaseSlots, ResumeJob
from distroml.model.layout.script_facts import Recovery, ScriptFact, StoredSave, Storing
from distroml.model.reports import Marks, ProgramEnd, WorkerPhase
from tests.builders import commit_state, drain
from tests.runtime.coordinator.scenes import Scene, names, only

HELD = ScriptFact(recovery=Recovery.MEMORY)


def training(nodes: str, where: str, script: ScriptFact = HELD) -> Scene:
    scene = Scene(*nodes, slots=1).running(*where, script="train.py")
    scene.train(script=script)
    return scene


def vacated(nodes: str, where: str, drained: str) -> Scene:
    scene = training(nodes, where)
    for name in drained:
        scene.log.ok(drain(name), at=scene.wall_s)
    assert names(scene.step()) == ["VacateGeneration"]
    return scene


def ended(scene: Scene, *stages: Storing | None) -> Scene:
    for rank, stage in enumerate(stages):
        scene.change(rank, phase=WorkerPhase.FINISHING, script=ScriptFact(storing=stage))
    return scene


def next_nodes(scene: Scene) -> set[str]:
    for _ in range(20):
        if "FormGeneration" in names(scene.step(after_s=1.0)):
            return {member.node for member in scene.job().generation.members}
    raise AssertionError(scene.job().reason)


def test_only_the_leaving_workers_end_when_the_others_have_a_copy() -> None:
    scene = ended(vacated("abcd", "ab", "a"), Storing.HAS_COPY, Storing.HAS_COPY)
    failed = only(scene.step(), c.FailGeneration)
    assert [culprit.node for culprit in failed.culprits] == ["a"]
    assert failed.reason.endswith("leaves node a; the nodes that stay have its state in memory")
    assert "b" in next_nodes(scene)
    assert scene.job().restarts == 0


@pytest.mark.parametrize("stage", [None, Storing.UNDER_WAY])
def test_nothing_is_carried_while_a_rank_saves_or_has_no_copy(stage: Storing | None) -> None:
    assert ended(vacated("abc", "ab", "a"), Storing.HAS_COPY, stage).turn() == []


@pytest.mark.parametrize(("where", "drained"), [("ab", "ab"), ("abc", "ab")])
def test_two_holders_leave_only_once_the_state_is_stored(where: str, drained: str) -> None:
    scene = ended(vacated("abcde", where, drained), *[Storing.HAS_COPY] * len(where))
    assert scene.turn(after_s=60) == []
    for rank, node in enumerate(where):
        scene.log.ok(commit_state(node, rank, rank_count=len(where), step=17))
        scene.finish(rank, step=17, stopped=True)
    assert only(scene.step(), c.FailGeneration).reason.endswith("its state of step 17 is stored")


def test_a_second_drain_or_a_pause_stops_the_carrying() -> None:
    for command in (drain("b"), PauseJob(job_id="job-1")):
        scene = ended(vacated("abcd", "ab", "a"), Storing.HAS_COPY, Storing.HAS_COPY)
        scene.log.ok(command, at=scene.wall_s)
        assert scene.turn() == []


@pytest.mark.parametrize(("nodes", "spare"), [("ab", {}), ("abc", {"worker_protocol": 99})])
def test_without_room_for_the_same_workers_the_state_is_stored_if_it_can_be(
    nodes: str, spare: dict[str, Any]
) -> None:
    scene = training(nodes, "ab")
    if spare:
        scene.hears("c", **spare)
    scene.hears("a", *scene.reports["a"].workers, draining=True, notice_s=25.0)
    assert "VacateGeneration" in names(scene.step() + scene.step())
    assert ended(scene, Storing.HAS_COPY, Storing.HAS_COPY).turn() == []
    failed = only(ended(scene, Storing.FAILED, Storing.FAILED).step(), c.FailGeneration)
    assert [culprit.node for culprit in failed.culprits] == ["a"]
    assert "could not be stored" in failed.reason


def test_a_drain_waits_until_the_snapshot_has_a_copy_again_but_a_notice_does_not() -> None:
    scene = training("abc", "ab", ScriptFact(is_restoring=True))
    scene.log.ok(drain("a"), at=scene.wall_s)
    assert scene.turn() == []
    scene.train(script=HELD)
    assert names(scene.turn()) == ["VacateGeneration"]
    scene.train(script=ScriptFact(is_restoring=True))
    scene.hears("a", *scene.reports["a"].workers, draining=True, notice_s=25.0)
    assert "VacateGeneration" in names(scene.turn())


@pytest.mark.parametrize(("script", "then"), [(HELD, "FormGeneration"), (ScriptFact(), "ReleaseSlots")])  # fmt: skip
def test_a_pause_during_a_recovery_lets_the_snapshot_be_stored(
    script: ScriptFact, then: str
) -> None:
    scene = training("ab", "ab", script)
    end = ProgramEnd(exit_code=-9, at=scene.wall_s)
    scene.change(1, phase=WorkerPhase.PARKED, program_end=end, parked_at=scene.wall_s)
    assert names(scene.step()) == ["FailGeneration"]
    scene.change(0, phase=WorkerPhase.PARKED, parked_at=scene.wall_s)
    scene.log.ok(PauseJob(job_id="job-1"))
    assert names(scene.step(after_s=1.0)) == [then]


def test_the_scripts_own_later_save_supersedes_the_stored_state() -> None:
    scene = training("ab", "ab")
    scene.log.ok(PauseJob(job_id="job-1"))
    for rank, node in enumerate("ab"):
        scene.log.ok(commit_state(node, rank, step=17))
        scene.finish(rank, step=17, stopped=True)
    assert "its state of step 17 is stored" in only(scene.step(), ReleaseSlots).kept
    for node in "ab":
        scene.hears(node)
    scene.log.ok(ResumeJob(job_id="job-1"))
    next_nodes(scene)
    for saved_after_s, is_dropped in ((-1, False), (1, True)):
        save = StoredSave(int((scene.wall_s + saved_after_s) * 1e9), None)
        marks = Marks(stepped_at=scene.wall_s, resume_step=17)
        scene.train(20, marks=marks, script=ScriptFact(recovery=Recovery.MEMORY, save=save))
        decisions = [decision for _ in range(4) for decision in scene.step()]
        assert sum(isinstance(one.action, DropStates) for one in decisions) == is_dropped
        assert bool(scene.job().folder.states) != is_dropped
