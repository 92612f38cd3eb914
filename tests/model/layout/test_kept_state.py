"""Which stored state a job starts from, and what its protection says about writing one."""

import pytest
from msgspec.structs import replace

from distroml.model import KeptFolder
from distroml.model.layout.kept_state import state_for
from distroml.model.layout.protection import protection_of
from distroml.model.layout.script_facts import Recovery, ScriptFact, StoredSave, Writing
from distroml.spec import Checkpointing
from tests.builders import commit_state, members
from tests.runtime.coordinator.scenes import Scene


def stored(where="ab", **fields):
    scene = Scene("a", "b").running(*where, script="python train.py", **fields)
    for rank, node in enumerate(where):
        scene.log.ok(commit_state(node, rank, rank_count=len(where), step=17))
    return scene


@pytest.mark.parametrize(
    ("changes", "why_not"),
    [
        ({"time_limit_s": 60, "priority": 1}, ""),
        ({"script": "python train.py --lr 1"}, "job job-1 had another script"),
        ({"code": "c" * 64, "env": {"LR": "1"}}, "had another code and env"),
    ],
)
def test_a_resubmitted_job_inherits_the_state_only_if_it_would_train_the_same(changes, why_not):
    former = stored().job()
    spec = replace(former.spec, continues="job-1", **changes)
    job = replace(former, job_id="job-2", spec=spec, folder=None)
    kept = state_for(job, {"job-1": former}.get)
    assert (bool(kept.parts), why_not in kept.why_not) == (not why_not, True)
    outgrown = replace(job, folder=KeptFolder(states_since=1))
    assert state_for(outgrown, {"job-1": former}.get)[1:] == ((), "")


def test_a_state_is_offered_only_to_as_many_ranks():
    job = stored().job()
    shrunk = replace(job, generation=replace(job.generation, members=members("a")))
    assert state_for(job).parts
    assert state_for(shrunk)[1:] == ((), "the stored state of step 17 is not used, since it is of 2 ranks, and not of 1")  # fmt: skip


def protection(scene, **facts):
    script = ScriptFact(recovery=Recovery.MEMORY, **facts)
    ranks = [member.rank for member in scene.job().generation.members]
    return protection_of(scene.job(), [scene.worker(rank, script=script) for rank in ranks])


@pytest.mark.parametrize(
    ("writing", "store", "expected", "words"),
    [
        (Writing(size_bytes=2**30, took_s=3.0, grace_s=30.0), "local", (True, False), "1.0 GiB took 3.0 s, which fits"),
        (Writing(size_bytes=2**30, took_s=31.0, grace_s=30.0), "local", (False, False), "not fit into the grace period of 30 s"),
        (Writing(size_bytes=2 * 10**9), "local", (False, True), "the others keep the state in memory"),
        (Writing(size_bytes=2 * 10**9), "s3://bucket/runs", (True, True), "(an estimate), which fits"),
    ],
)  # fmt: skip
def test_the_protection_says_whether_a_write_fits(writing, store, expected, words):
    scene = stored(checkpointing=Checkpointing(store=store))
    write = protection(scene, writing=writing).state_write
    assert ((write.fits, write.is_estimate), words in write.reason) == (expected, True), write
    assert protection(scene).state_write is None


@pytest.mark.parametrize(
    ("facts", "cost"),
    [
        ({}, "step 17 (it would resume from its stored state)"),
        ({"save": StoredSave(1, 10)}, "step 17 (it would resume from its stored state)"),
        ({"save": StoredSave(1, 40)}, "step 40 (it is not known whether it loads"),
        ({"writing": Writing(size_bytes=1, step=30)}, "step 30 (it would resume from the state in its --state-dir)"),
    ],
)  # fmt: skip
def test_the_loss_of_the_only_node_costs_the_steps_since_the_newest_state_on_disk(facts, cost):
    assert f"the steps since the save of {cost}" in protection(stored("a"), **facts).reason
