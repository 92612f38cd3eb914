"""Under ``distroml-run --nnodes MIN:MAX``, a script that is short of hosts restarts on more right after a save."""

import pytest
from msgspec.structs import replace

from distroml.model.layout.script_facts import Recovery, Resumption, ScriptFact, StoredSave
from distroml.model.reports import Marks, StepTiming
from distroml.runtime.coordinator.monitoring.facts import RestartPolicy
from distroml.spec import Resources
from tests.runtime.coordinator.scenes import Scene, failure, names

ASKS = "VacateGeneration"
TIMING = StepTiming(step_s=0.1, data_s=0, compute_s=0.1, communication_s=0, idle_s=0)


def short(hosts="ab", **fields):
    scene = Scene(*hosts, slots=1)
    scene.settings = replace(
        scene.settings, whole_nodes=True, script_restarts=RestartPolicy.COUNTED
    )
    resources = Resources(workers=2, min_workers=1, nodes=2)
    scene.running("a", script="train.py", resources=resources, **fields)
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
