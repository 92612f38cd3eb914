"""What losing a host would mean for a ``distroml-run``."""

import pytest
from msgspec.structs import replace

from distroml.model.layout.obstacles import Obstacle
from distroml.model.layout.protection import protection_of
from distroml.model.layout.script_facts import (
    BatchKeeper,
    Recovery,
    Resizing,
    Resumption,
    ScriptFact,
    StoredSave,
    Writing,
)
from distroml.spec import Resources
from tests.builders import members
from tests.runtime.coordinator.scenes import Scene

LOOP = ScriptFact(recovery=Recovery.MEMORY, is_launched=True, resizing=Resizing(global_batch=24))
FLAT = Resizing(obstacle=Obstacle("its shards are flat", "use FSDP2"))
SAVE = StoredSave(1000, 40)


def loss(where="aabb", script=LOOP, *, fewest=1, spares="", last=None, missing=0, **fields):
    resources = Resources(workers=len(where) + missing, min_workers=fewest)
    scene = Scene(*"abcd", slots=4).running(
        *where, script="train.py", resources=resources, **fields
    )
    job = scene.job()
    job = replace(job, generation=replace(job.generation, spares=members(*spares)))
    scripts = [*[script] * (len(where) - 1), last or script]
    ranks = [scene.worker(rank, script=one) for rank, one in enumerate(scripts)]
    return protection_of(job, ranks).host_loss


@pytest.mark.parametrize(
    ("where", "fields", "sequel", "words"),
    [
        ("aabb", {"spares": "cc"}, "spare", "if a host were lost, a spare would take over"),
        ("aabb", {"spares": "cc", "fewest": 4}, "spare", "a spare would take over"),
        ("aabb", {"fewest": 4}, "waits", "would wait for a replacement"),
        ("aabb", {"fewest": 4, "spares": "ccc"}, "waits", "would wait for a replacement"),
        ("aabb", {"fewest": 4, "standby": False}, "waits", "lost with no spare host waiting,"),
        ("aabb", {}, "resizes", "shrink from 4 to 2 ranks and go on from its snapshot"),
        ("aabb", {"spares": "c"}, "resizes", "shrink from 4 to 3 ranks"),
        ("ab", {}, "resizes", "shrink from 2 to 1 rank and"),
        ("abbb", {}, "resizes", "its largest host were lost, the run would shrink from 4 to 1"),
        ("aa", {"spares": "cc"}, "spare", "would take over, which would cost everything"),
    ],
)
def test_the_hosts_decide_whether_the_run_keeps_its_size(where, fields, sequel, words):
    found = loss(where, **fields)
    assert (found.sequel, words in found.reason) == (sequel, True), found


def test_nothing_is_said_of_one_host_of_a_cluster_or_of_a_run_without_restarts():
    assert loss("aa") is None
    assert loss(script=replace(LOOP, is_launched=False)) is None
    assert loss(max_restarts=0) is None


def test_nothing_is_said_of_a_run_that_is_about_to_grow():
    assert loss(spares="cc", missing=2) is None
    assert loss(spares="cc", missing=2, script=replace(LOOP, resizing=FLAT)).sequel == "spare"


@pytest.mark.parametrize(
    ("where", "samples", "keeper", "ending", "advice"),
    [
        ("aabb", 24, "", "24 samples, and would have 12 unless the script divides its batch by the number of ranks", "--keep-batch-of 4"),
        ("aabb", 0, "", "would change unless the script divides its batch by the number of ranks", "--keep-batch-of 4"),
        ("aabb", 24, "width", "the same global batch by --keep-batch-of", ""),
        ("aabb", 24, "accumulation", "the same global batch by accumulation", ""),
        ("abcd", 24, "accumulation", "by accumulation if its batches divide among 3 ranks", ""),
        ("abcd", 16, "accumulation", "16 samples, which 3 ranks cannot share equally", ""),
        ("abcd", 16, "width", "16 samples, which 3 ranks cannot share equally", ""),
    ],
)  # fmt: skip
def test_a_shrink_says_what_becomes_of_the_global_batch(where, samples, keeper, ending, advice):
    resizing = Resizing(global_batch=samples, keeper=BatchKeeper(keeper))
    found = loss(where, replace(LOOP, resizing=resizing))
    assert found.reason.endswith(ending)
    assert found.advice.endswith(advice)
    assert bool(found.advice) == bool(advice)


@pytest.mark.parametrize(
    ("facts", "sequel", "words"),
    [
        ({}, "resizes_without_state", "would cost everything"),
        ({"save": SAVE}, "resizes_without_state", "the steps since the save of step 40"),
        ({"save": SAVE, "resumption": Resumption.IGNORED_SAVE}, "resizes_without_state", "everything"),
        ({"has_state_dir": True}, "ends", "would end and leave its state in --state-dir"),
        ({"has_state_dir": True, "save": SAVE, "writing": Writing(size_bytes=1, step=90)}, "resizes_without_state", "step 40"),
    ],
)  # fmt: skip
def test_an_obstacle_on_any_rank_is_named_with_its_cost(facts, sequel, words):
    script = replace(LOOP, **facts)
    found = loss(script=script, last=replace(script, resizing=FLAT))
    assert (found.sequel, words in found.reason, found.advice) == (sequel, True, "use FSDP2")
    assert found.reason.endswith("since its shards are flat")


@pytest.mark.parametrize(
    ("facts", "is_promised"),
    [
        ({"recovery": Recovery.SURVIVORS}, True),
        ({"recovery": Recovery.SURVIVORS, "resizing": None}, False),
        ({"recovery": Recovery.SURVIVORS, "resizing": None, "is_elastic": True}, False),
        ({"recovery": Recovery.RESTART}, False),
        ({"resizing": None}, False),
        ({"risk": Obstacle("a variable cannot be copied")}, False),
    ],
)
def test_the_snapshot_is_promised_only_if_a_shrink_would_use_it(facts, is_promised):
    found = loss(script=replace(LOOP, **facts))
    assert "shrink from 4 to 2 ranks" in found.reason
    assert ("from its snapshot" in found.reason) == is_promised
