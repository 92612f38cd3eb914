"""Under ``distroml-run --nnodes MIN:MAX``, a script that is short of hosts restarts on more: from its memory, or after a save."""

import pytest
from msgspec.structs import replace

from distroml.model.jobs.evidence.sentences import MAKES_ROOM
from distroml.model.layout.obstacles import Obstacle
from distroml.model.layout.script_facts import (
    Handover,
    Readiness,
    Recovery,
    Resizing,
    Resumption,
    ScriptFact,
    SpareFact,
    StoredSave,
)
from distroml.model.reports import Marks, ProgramEnd, Standby, StepTiming, WorkerPhase
from distroml.runtime.coordinator.lifecycle.planned import room
from distroml.runtime.coordinator.lifecycle.scripts import EXIT_S
from distroml.runtime.coordinator.monitoring.facts import RestartPolicy
from distroml.spec import Resources
from tests.runtime.coordinator.scenes import Scene, failure, names

ASKS = "VacateGeneration"
TIMING = StepTiming(step_s=0.1, data_s=0, compute_s=0.1, communication_s=0, idle_s=0)


def short(hosts="ab", slots=1, **fields):
    scene = Scene(*hosts, slots=slots)
    scene.settings = replace(
        scene.settings, whole_nodes=True, script_restarts=RestartPolicy.COUNTED
    )
    resources = Resources(workers=2 * slots, min_workers=slots, nodes=2)
    scene.running(*"a" * slots, script="train.py", resources=resources, **fields)
    scene.train(1000, timing=TIMING)
    scene.step(), scene.step(600)
    return scene


def saves(scene, step=999, ago_s=0.0, **fields):
    save = StoredSave(int((scene.wall_s - ago_s) * 1e9), step)
    scene.change(0, script=ScriptFact(recovery=Recovery.RESTART, save=save, **fields))


@pytest.mark.parametrize(
    ("step", "ago_s", "grows"),
    [(999, 300, True), (900, 10, False), (None, 0, True), (None, 10, False)],
)
def test_only_a_save_that_has_just_been_made_lets_it_grow(step, ago_s, grows):
    scene = short()
    saves(scene, step, ago_s)
    assert (ASKS in names(scene.step())) == grows


@pytest.mark.parametrize(
    ("hosts", "fields", "resumption", "grows"),
    [
        ("a", {}, Resumption.RESUMED, False),
        ("ab", {"max_restarts": 0}, Resumption.RESUMED, False),
        ("ab", {"on_restart": "--resume"}, Resumption.IGNORED_SAVE, False),
        ("ab", {}, Resumption.NEEDS_ARGUMENT, False),
        ("ab", {"on_restart": "--resume"}, Resumption.NEEDS_ARGUMENT, True),
    ],
)
def test_it_stays_small_if_a_restart_would_do_harm(hosts, fields, resumption, grows):
    scene = short(hosts, **fields)
    saves(scene, resumption=resumption)
    assert (ASKS in names(scene.step())) == grows


def test_a_save_of_an_earlier_start_does_not_count():
    scene = short()
    saves(scene, 1000, scene.wall_s - scene.job().generation.formed_at + 1)
    assert ASKS not in names(scene.step())


def test_growing_uses_up_no_restart_and_blames_nobody():
    scene = short()
    saves(scene)
    scene.step()
    scene.finish(0, stopped=True)
    ending = failure(scene)
    assert ending.reason == "generation 1: the run grows from 1 to 2 hosts, with b"
    assert (ending.culprits, ending.cause.node, ending.backoff_s) == ((), None, 0)
    scene.apply(scene.turn())
    scene.hears("a")
    for _ in range(5):
        scene.step(1.0)
    job = scene.job()
    assert ([member.node for member in job.generation.members], job.restarts) == (["a", "b"], 0)


@pytest.mark.parametrize(
    ("recovery", "grows"), [(Recovery.SURVIVORS, True), (Recovery.MEMORY, False)]
)
def test_only_state_that_fits_a_larger_world_needs_no_save(recovery, grows):
    scene = short()
    scene.change(0, script=ScriptFact(recovery=recovery), marks=Marks(stepped_at=scene.wall_s))
    decided = [name for _ in range(3) for name in names(scene.step())]
    assert ("FailGeneration" in decided) == grows


# --- from memory ---

RESIZABLE = ScriptFact(recovery=Recovery.MEMORY, resizing=Resizing())


def trains(scene, script=RESIZABLE, **changes):
    scene.train(1000, timing=TIMING, script=script, marks=Marks(stepped_at=scene.wall_s), **changes)


def decided(scene, after_s=1.0):
    return [name for _ in range(3) for name in names(scene.step(after_s))]


def asked():
    scene = short(slots=2)
    trains(scene)
    assert decided(scene).count("AskForRoom") == 1
    return scene


def exits(scene, rank, exit_code=1, error=MAKES_ROOM):
    end = ProgramEnd(exit_code=exit_code, at=scene.wall_s, error=error)
    scene.change(rank, phase=WorkerPhase.PARKED, parked_at=scene.wall_s, program_end=end)


@pytest.mark.parametrize(
    ("facts", "in_place", "expected"),
    [
        ({}, False, {"AskForRoom"}),
        ({"resizing": None}, False, set()),
        ({"resizing": Resizing(obstacle=Obstacle("its shards are flat"))}, False, set()),
        ({"risk": Obstacle("a variable cannot be copied")}, False, set()),
        ({"recovery": Recovery.SURVIVORS}, True, {"AskForRoom"}),
        ({"recovery": Recovery.SURVIVORS, "resizing": None}, True, set()),
        ({"recovery": Recovery.SURVIVORS, "is_elastic": True}, True, {"FailGeneration"}),
    ],
)
def test_only_ranks_whose_snapshot_would_go_along_are_asked_for_room(facts, in_place, expected):
    scene = short(slots=2, in_place=in_place)
    trains(scene, replace(RESIZABLE, **facts))
    assert {*decided(scene)} & {"AskForRoom", "FailGeneration", ASKS} == expected


@pytest.mark.parametrize("change", [{"script": ScriptFact()}, {"marks": Marks()}])
def test_one_rank_that_is_not_ready_keeps_all_from_being_asked(change):
    scene = short(slots=2)
    trains(scene)
    scene.change(1, **change)
    assert "AskForRoom" not in decided(scene)


@pytest.mark.parametrize("is_ready", [True, False])
def test_the_ranks_train_on_for_a_while_as_the_new_host_does_its_imports(is_ready):
    scene = short()
    scene.facts = None  # the hosts have only just been seen
    trains(scene, replace(RESIZABLE, handover=Handover(server="a")))
    assert "AskForRoom" not in decided(scene, 2.0)
    spare = SpareFact(generation=1, rank=0, readiness=Readiness.COLD)
    fields = {"generation": 0, "phase": WorkerPhase.SPARE, "spare": spare}
    scene.hears("b", scene.worker(1, standby=Standby(pid=7, ready=is_ready), **fields))
    assert ("AskForRoom" in decided(scene)) == is_ready
    scene.step(room.PREPARATION_S)
    assert scene.job().generation.room_asked_at is not None


def test_making_room_waits_for_all_ranks_uses_up_no_restart_and_keeps_the_workers():
    scene = asked()
    exits(scene, 0)
    assert "FailGeneration" not in decided(scene)
    exits(scene, 1, error="RuntimeError: Connection closed by peer")
    ending = failure(scene)
    assert ending.reason == "generation 1: the run grows from 1 to 2 hosts, with b"
    assert (ending.culprits, ending.collateral, ending.backoff_s) == ((), (0, 1), 0)
    decided(scene)
    job = scene.job()
    assert (len(job.generation.members), job.restarts, job.strikes) == (4, 0, 0)
    assert job.generation.room_asked_at is None


def test_a_rank_that_never_follows_the_others_does_not_hold_them_up():
    scene = asked()
    exits(scene, 0)
    assert failure(scene, EXIT_S + 1).cause.code == "grows"


def test_a_kill_while_the_ranks_make_room_is_named():
    scene = asked()
    exits(scene, 0)
    exits(scene, 1, -9, "")
    cause = failure(scene).cause
    assert (cause.code, cause.rank) == ("killed", 1)


def test_a_script_that_finishes_instead_completes_its_job():
    scene = asked()
    scene.finish(0), scene.finish(1)
    decided(scene)
    assert scene.job().status == "COMPLETED"


def test_the_request_is_withdrawn_if_the_new_host_goes_and_a_late_answer_does_no_harm():
    scene = asked()
    scene.lose("b")
    decided(scene)
    assert scene.job().generation.room_asked_at is None
    exits(scene, 0), exits(scene, 1)
    assert "no further" in failure(scene).reason
    decided(scene)
    assert (scene.job().generation.number, scene.job().restarts) == (2, 0)


def test_the_request_is_withdrawn_if_the_snapshot_no_longer_fits():
    scene = asked()
    scene.change(1, script=replace(RESIZABLE, resizing=Resizing(obstacle=Obstacle("it differs"))))
    decided(scene)
    assert scene.job().generation.room_asked_at is None


@pytest.mark.parametrize("waited_s", [1, room.PATIENCE_S])
def test_ranks_that_do_not_answer_are_never_ended_but_after_a_save_of_their_own(waited_s):
    scene = asked()
    scene.passes(waited_s)
    scene.change(0, step=2000), scene.change(1, step=2000)
    assert not {ASKS, "FailGeneration"} & {*decided(scene)}
    scene.change(0, script=replace(RESIZABLE, save=StoredSave(int(scene.wall_s * 1e9), 2000)))
    assert (ASKS in decided(scene)) == (waited_s == room.PATIENCE_S)
