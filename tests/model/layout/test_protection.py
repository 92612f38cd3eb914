"""What a failure would cost each kind of job."""

import pytest

from distroml.model.layout.obstacles import Obstacle
from distroml.model.layout.protection import protection_of
from distroml.model.layout.script_facts import Recovery, Resumption, ScriptFact, StoredSave
from distroml.spec import Checkpointing, Compression, Distributed
from tests.builders import commit
from tests.runtime.coordinator.scenes import Scene, recovering

SAVE = StoredSave(1000, 40)
HOLDS = ScriptFact(recovery=Recovery.SURVIVORS, save=SAVE)
NONE, SINCE, ALL = "no_step", "steps_since_save", "everything"


def script_job(where, *scripts, **fields):
    scene = Scene("a", "b").running(*where, script="python train.py", **fields)
    return scene.job(), [scene.worker(rank, script=one) for rank, one in enumerate(scripts)]


def check(found, loses, step, words):
    text = f"{found.reason}. {found.advice}"
    assert (found.loses, found.save_step, words in text) == (loses, step, True), found
    assert found.advice or loses == NONE
    for phrase in ("all ranks restart", "started over", "does not recover in place"):
        assert phrase not in text


@pytest.mark.parametrize(
    ("where", "fields", "saved", "expected"),
    [
        ("ab", {}, 0, (NONE, None, "each rank has the state")),
        ("aa", {}, 0, (NONE, None, "node a, whose loss would cost everything")),
        ("aa", {}, 40, (NONE, 40, "would cost the steps since the save of step 40")),
        ("aa", {"checkpointing": Checkpointing(replicas=1)}, 40, (NONE, 40, "cost everything")),
        ("ab", {"max_restarts": 0}, 40, (SINCE, 40, "would fail")),
        ("a", {}, 0, (ALL, None, "no checkpoint yet")),
        ("a", {}, 40, (SINCE, 40, "only one worker")),
        ("a", {"checkpointing": Checkpointing(enabled=False)}, 0, (ALL, None, ".enabled")),
        ("ab", {"distributed": Distributed("fsdp")}, 40, (NONE, 40, "has a copy")),
        ("ab", {"distributed": Distributed("zero", copies=1)}, 40, (SINCE, 40, ".copies")),
        ("ab", {"distributed": Distributed("diloco")}, 0, (SINCE, None, "every 100 steps")),
        ("ab", {"compression": Compression(True, "topk")}, 0, (SINCE, None, "every 50 steps")),
    ],
)
def test_adapters(where, fields, saved, expected):
    scene = Scene("a", "b").running(*where, **fields)
    if saved:
        scene.log.ok(commit(saved))
    check(protection_of(scene.job(), []), *expected)


def test_variables_that_any_rank_of_an_adapter_could_lose_come_first():
    scene = Scene("a", "b").running("a", "b")
    risk = Obstacle("it could lose 'self.replay'", "keep it smaller")
    found = protection_of(scene.job(), [scene.worker(0), scene.worker(1, state_risk=risk)])
    assert found.reason == "it could lose 'self.replay'; the rest of its state has a copy"
    assert (found.advice, found.may_change_result) == ("keep it smaller", True)


@pytest.mark.parametrize(
    ("save", "resumption", "on_restart", "expected"),
    [
        (None, "unknown", "", (ALL, None, "no save")),
        (None, "from_elsewhere", "", (SINCE, None, "outside of its working directory")),
        (SAVE, "unknown", "", (SINCE, 40, "not known whether it loads")),
        (StoredSave(1000, None), "unknown", "", (SINCE, None, "not known whether it loads")),
        (SAVE, "resumed", "", (SINCE, 40, "has resumed")),
        (SAVE, "ignored_save", "--resume", (ALL, None, "began at step 0")),
        (SAVE, "needs_argument", "", (ALL, None, "--on-restart='--resume_from_checkpoint")),
        (SAVE, "needs_argument", "--resume", (SINCE, 40, "not known yet")),
    ],
)
def test_plain_scripts(save, resumption, on_restart, expected):
    fact = ScriptFact(recovery=Recovery.RESTART, save=save, resumption=Resumption(resumption))
    job, ranks = script_job("ab", ScriptFact(), fact, on_restart=on_restart)
    check(protection_of(job, ranks), *expected)


def test_llama_factory_is_told_to_resume_in_its_own_syntax():
    scene = Scene("a").running("a", script="llamafactory-cli train sft.yaml")
    fact = ScriptFact(recovery=Recovery.RESTART, save=SAVE, resumption=Resumption.NEEDS_ARGUMENT)
    found = protection_of(scene.job(), [scene.worker(0, script=fact)])
    check(found, ALL, None, "--on-restart='resume_from_checkpoint=")


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (HOLDS, (NONE, 40, "from a survivor")),
        (None, (SINCE, 40, "a first step")),
        (ScriptFact(), (SINCE, 40, "a first step")),
        (ScriptFact(recovery=Recovery.SURVIVORS, risk=Obstacle("x")), (SINCE, 40, "x (on rank 1)")),
        (ScriptFact(recovery=Recovery.RESTART, risk=Obstacle("x")), (SINCE, 40, "frameworks.md")),
    ],
)
def test_recovery_in_place_needs_every_rank(other, expected):
    check(protection_of(*script_job("ab", HOLDS, other, in_place=True)), *expected)


@pytest.mark.parametrize(
    ("where", "told", "expected"),
    [
        ("aa", {}, (NONE, 40, "--nodes 2")),
        ("a", {}, (SINCE, 40, "only one worker")),
        ("ab", {"has_pieces": True}, (SINCE, 40, "no copy")),
        ("ab", {"copy_every_n_steps": 7}, (SINCE, None, "every 7 steps")),
    ],
)
def test_elastic_scripts(where, told, expected):
    fact = ScriptFact(
        recovery=Recovery.SURVIVORS, save=SAVE, resumption=Resumption.BUILT_IN, **told
    )
    job, ranks = script_job(where, *[fact] * len(where), distributed=Distributed(copies=1))
    check(protection_of(job, ranks), *expected)


@pytest.mark.parametrize(
    ("where", "interval", "expected"),
    [
        ("ab", 1, (NONE, 40, "is taken after every step")),
        ("aa", 1, (NONE, 40, "--nodes 2")),
        ("ab", 20, (SINCE, None, "every 20 steps")),
    ],
)
def test_scripts_with_snapshots_in_memory(where, interval, expected):
    fact = ScriptFact(recovery=Recovery.MEMORY, save=SAVE, copy_every_n_steps=interval)
    check(protection_of(*script_job(where, *[fact] * len(where))), *expected)


def test_the_longest_rereading_of_any_rank_is_named():
    facts = [ScriptFact(recovery=Recovery.MEMORY, rereading_s=seconds) for seconds in (0, 90)]
    check(protection_of(*script_job("ab", *facts)), NONE, None, "again for about 90 s")
    assert "again" not in protection_of(*script_job("ab", facts[0], facts[0])).reason


def test_nothing_is_said_without_ranks_or_of_scripts_on_older_nodes():
    assert protection_of(Scene("a").submitted().job(), []) is None
    assert protection_of(recovering(Scene("a").running("a")).job(), []) is None
    assert protection_of(*script_job("ab", None, None)) is None
