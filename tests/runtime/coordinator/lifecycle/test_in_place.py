"""Scripts that recover in place: survivors keep their ranks and their nodes, and only those who must leave do."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from distroml.model import FailureKind, JobStatus, NodeStatus
from distroml.model import commands as c
from distroml.model.jobs.evidence.sentences import GIVEN_UP, STEPS_ASIDE
from distroml.model.jobs.incidents import Attempt
from distroml.model.layout.obstacles import GivenUp
from distroml.model.layout.script_facts import ScriptFact
from distroml.model.reports import Marks, ProgramEnd, WorkerPhase
from distroml.runtime.agent.assignment import next_join
from distroml.runtime.coordinator.monitoring.facts import RestartPolicy
from distroml.runtime.coordinator.monitoring.failure_detector import Health
from tests.runtime.coordinator.scenes import Scene, names, only

HOLDS = Marks(holds_state=True, stepped_at=5000.0)


def training(nodes: str, where: str, marks: Marks = HOLDS, slots: int = 3, **fields: Any) -> Scene:
    scene = Scene(*nodes, slots=slots).running(*where, script="train.py", in_place=True, **fields)
    scene.train(marks=marks)
    if marks.stepped_at is not None:
        assert only(scene.step(), c.MarkFirstStep).stepped_at == marks.stepped_at
    return scene


def drain(scene: Scene, node: str) -> None:
    asked = c.SetNodeStatus(name=node, incarnation=1, status=NodeStatus.DRAINING, reason="asked")
    scene.log.ok(asked, at=scene.wall_s)


def next_nodes(scene: Scene) -> str:
    """By rank, in the generation after the one that is failing."""
    for _ in range(20):
        if "FormGeneration" in names(scene.step(after_s=1.0)):
            return "".join(member.node for member in scene.job().generation.members)
    raise AssertionError(scene.job().reason)


def trains_again(scene: Scene, step: int) -> None:
    scene.train(step, marks=HOLDS)
    for _ in range(3):
        if "FailGeneration" not in names(decisions := scene.turn()):
            scene.apply(decisions)


@pytest.mark.parametrize(("marks", "expected"), [(HOLDS, "aba"), (Marks(), "aab")])
def test_ranks_are_renumbered_only_if_no_survivor_has_the_state(
    marks: Marks, expected: str
) -> None:
    scene = training("abc", "abc", marks, slots=2)
    scene.lose("c")
    assert next_nodes(scene) == expected


def test_the_same_failure_again_and_again_does_not_cost_the_survivors() -> None:
    scene = training("ab", "aa")
    for step in range(20, 70, 10):
        end = ProgramEnd(exit_code=-9, at=scene.wall_s)
        scene.change(1, phase=WorkerPhase.PARKED, program_end=end, parked_at=scene.wall_s)
        assert next_nodes(scene) == "aa"
        trains_again(scene, step)


@pytest.mark.parametrize(("waiting", "killed"), [((0, 2), [2]), ((0,), [2, 3])])
def test_ranks_that_may_hang_are_killed(waiting: tuple[int, ...], killed: list[int]) -> None:
    scene = training("a", "aaa")
    for rank in range(3):
        scene.change(rank, program_pid=200 + rank, waiting_s=100.0 * (rank in waiting))
    scene.turn()
    for _ in range(700):
        if decisions := scene.turn(after_s=1.0):
            break
    assert [one.worker for one in only(decisions, c.FailGeneration).culprits] == killed


def test_a_drain_replaces_the_ranks_of_that_node_alone() -> None:
    scene = training("abc", "ab", slots=1)
    drain(scene, "a")
    failed = only(scene.step(), c.FailGeneration)
    assert failed.reason == "generation 1: rank 0 leaves node a; the others keep the state in place"
    assert (failed.cause.kind, failed.collateral) == (FailureKind.NODE_LEFT, (1,))
    assert next_nodes(scene) == "cb"
    assert scene.job().restarts == 0


def test_all_ranks_leave_a_node_in_two_moves() -> None:
    scene = training("ab", "aaa")
    drain(scene, "a")
    assert next_nodes(scene) == "bba"
    trains_again(scene, 20)
    assert next_nodes(scene) == "bbb"


def test_a_drain_waits_for_the_newcomer_of_the_last_failure() -> None:
    scene = training("abc", "ab", slots=1)
    scene.change(1, marks=Marks())
    drain(scene, "a")
    assert scene.turn() == []


def test_a_script_that_fell_back_is_asked_to_end() -> None:
    scene = training("abc", "ab", Marks(), slots=1)
    drain(scene, "a")
    assert names(scene.turn()) == ["VacateGeneration"]


def script_ends(scene: Scene, exit_code: int = -9, error: str = "") -> None:
    end = ProgramEnd(exit_code=exit_code, at=scene.wall_s, error=error)
    scene.change(1, phase=WorkerPhase.PARKED, program_end=end, parked_at=scene.wall_s)


def begin_attempt(scene: Scene) -> str:
    """Have rank 0 wait for a new rank 1 in the next generation. Returns why they are told to restart, if they are."""
    next_nodes(scene)
    scene.train(phase=WorkerPhase.CONNECTING, program_pid=200, script=ScriptFact())
    survivor = Marks(holds_state=True, has_survived=True)
    scene.change(0, phase=WorkerPhase.RESTORING, marks=survivor, waiting_s=1.0)
    scene.change(1, worker=10 + scene.job().generation_number)
    scene.facts = None  # another leader takes over
    scene.turn()
    return next_join(scene.job(), 0).given_up


def attempting() -> Scene:
    """A job that has used its only restart for a recovery in place."""
    scene = training("a", "aa", max_restarts=1)
    script_ends(scene)
    assert begin_attempt(scene) == ""
    return scene


def stalls(scene: Scene, *, computes: bool = False) -> int:
    """Return the minutes until the generation fails."""
    for minutes in range(1, 70):
        scene.change(1, signs_of_life=minutes * computes)
        if "FailGeneration" in names(scene.step(after_s=60.1)):
            return minutes
    raise AssertionError(scene.job().reason)


@pytest.mark.parametrize("kill", [script_ends, lambda scene: scene.dies(1)])
def test_all_restart_after_the_third_new_process_is_killed(kill: Any) -> None:
    scene, told = attempting(), []
    for _ in range(3):
        kill(scene)
        told.append(begin_attempt(scene))
    why = (
        "attempt 3 to replace a lost rank failed while the new process was on its way to the others' step: "
        "worker 1 on node a killed by SIGKILL"
    )
    assert told == ["", "", why]
    assert scene.job().incidents[-1].reason == f"generation 4: {GIVEN_UP}{why}"
    assert (scene.job().restarts, scene.job().strikes) == (4, 1)

    kill(scene)
    scene.step()
    assert scene.job().status is JobStatus.FAILED, "max_restarts holds for the restart"


@pytest.mark.parametrize(("computes", "minutes"), [(False, [2, 2]), (True, [60])])
def test_all_restart_if_new_processes_never_arrive(computes: bool, minutes: list[int]) -> None:
    scene = attempting()
    tried = [(stalls(scene, computes=computes), begin_attempt(scene)) for _ in minutes]
    assert [took for took, _ in tried] == minutes
    assert [why for _, why in tried if why] == [tried[-1][1]]
    assert all(one.collateral == (0,) for one in scene.job().incidents)


def test_all_restart_if_new_processes_hang_in_the_step_that_they_repeat() -> None:
    scene, told = attempting(), []
    for _ in range(2):
        scene.change(0, phase=WorkerPhase.TRAINING)
        scene.change(1, phase=WorkerPhase.TRAINING, marks=Marks(holds_state=True))
        assert stalls(scene) <= 12
        told.append(begin_attempt(scene))
    assert ["hangs" in why for why in told] == [False, True]


def test_a_new_process_that_gives_up_cannot_fail_the_job() -> None:
    scene = attempting()
    script_ends(scene, 78, f"{GIVEN_UP}its folder exists")
    assert begin_attempt(scene) == "its folder exists"


DIFFERS = GivenUp.REPLAY_DIFFERS(step=3, rank=1, difference="sends other values")


@pytest.mark.parametrize(
    ("reason", "code"),
    [("in other words", DIFFERS.code), (DIFFERS.reason, "")],
    ids=["with its code", "as release 0.5.0 says it"],
)
def test_new_workers_learn_the_obstacle_that_has_ended_the_recovery(reason: str, code: str) -> None:
    scene = attempting()
    end = ProgramEnd(exit_code=1, at=scene.wall_s, error=GIVEN_UP + reason, obstacle=code)
    scene.change(1, phase=WorkerPhase.PARKED, program_end=end, parked_at=scene.wall_s)
    assert begin_attempt(scene) == reason
    assert next_join(scene.job(), 0).obstacle == DIFFERS.code


def test_a_warm_process_that_steps_aside_uses_up_no_restart_and_no_attempt() -> None:
    scene = attempting()
    script_ends(scene, 1, f"{STEPS_ASIDE}it sends other values")
    assert begin_attempt(scene) == ""
    assert (scene.job().restarts, scene.job().last_attempt) == (1, Attempt(number=0))


def test_attempts_are_counted_anew_after_a_recovery() -> None:
    scene = attempting()
    for step in (20, 30, 40):
        script_ends(scene)
        assert begin_attempt(scene) == ""
        trains_again(scene, step)
        script_ends(scene)
        assert begin_attempt(scene) == ""


# --- a link fails, and no process ends ---

LINK = "the link between the GPUs of generation 1 failed: COMM_ERROR"
policies = pytest.mark.parametrize("policy", list(RestartPolicy))


def interrupted(policy: RestartPolicy, *ranks: int) -> Scene:
    scene = training("abc", "ab", slots=1)
    scene.settings = replace(scene.settings, script_restarts=policy)
    for rank in ranks:
        scene.change(rank, phase=WorkerPhase.PARKED, parked_reason=LINK, parked_at=scene.wall_s)
    return scene


def failure_within(scene: Scene, seconds: int) -> c.FailGeneration | None:
    for _ in range(seconds):
        if "FailGeneration" in names(decisions := scene.step(after_s=1.0)):
            return only(decisions, c.FailGeneration)
    return None


@policies
@pytest.mark.parametrize("ranks", [(1,), (0, 1)])
def test_a_failed_link_blames_no_rank_and_no_host(
    policy: RestartPolicy, ranks: tuple[int, ...]
) -> None:
    scene = interrupted(policy, *ranks)
    failed = failure_within(scene, 12)
    assert failed is not None
    assert (failed.cause.rank, failed.cause.node, failed.culprits) == (None, None, ())
    assert failed.collateral == (0, 1)
    assert failed.reason.startswith("generation 1: no process has ended, but worker")
    assert failed.reason.endswith(LINK)
    assert [member.node for member in scene.job().generation.members] == ["a", "b"]


@policies
@pytest.mark.parametrize(("ranks", "after_s"), [((0,), 8), ((0, 1), 3)])
def test_a_late_death_is_the_cause_of_a_failed_link(
    policy: RestartPolicy, ranks: tuple[int, ...], after_s: int
) -> None:
    scene = interrupted(policy, *ranks)
    assert failure_within(scene, after_s) is None
    end = ProgramEnd(exit_code=-9, at=scene.wall_s)
    scene.change(1, phase=WorkerPhase.PARKED, program_end=end, parked_at=scene.wall_s)
    failed = failure_within(scene, 1)
    assert failed is not None
    assert failed.reason == "generation 1: worker 1 on node b killed by SIGKILL"


@policies
def test_a_link_that_stays_dead_ends_the_run(
    policy: RestartPolicy,
) -> None:
    scene, has_restarted = interrupted(policy, 0, 1), False
    for _ in range(10):
        failure_within(scene, 5)
        if scene.job().status is JobStatus.FAILED:
            break
        if scene.job().status is JobStatus.RECOVERING:
            next_nodes(scene)
        attempt = scene.job().last_attempt
        has_restarted |= bool(attempt and attempt.given_up)
        scene.train(10, marks=Marks(holds_state=True, has_survived=not has_restarted))
        for rank in range(2):
            scene.change(rank, phase=WorkerPhase.PARKED, parked_reason=LINK, parked_at=scene.wall_s)
    assert scene.job().status is JobStatus.FAILED
    assert has_restarted == (policy is not RestartPolicy.COUNTED)  # which counts attempts too
    assert LINK in scene.job().reason


def test_a_crash_while_a_host_is_silent_is_no_failed_link() -> None:
    scene = interrupted(RestartPolicy.EXTERNAL, 0)
    scene.health["b"] = (Health.SUSPECT, "silent")
    scene.change(1, phase=WorkerPhase.PARKED, program_end=ProgramEnd(exit_code=-6, at=scene.wall_s))
    assert failure_within(scene, 5) is None
    scene.health["b"] = (Health.ALIVE, "heard")
    failed = failure_within(scene, 5)
    assert failed is not None
    assert "no process has ended" not in failed.reason
