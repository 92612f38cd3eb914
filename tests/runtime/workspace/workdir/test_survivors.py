"""Files of a job whose scripts stay when others die: nobody writes them again, unless the step is repeated."""

from __future__ import annotations

import os
from collections.abc import Callable

import pytest

from distroml.runtime.workspace.workdir import restoring
from distroml.runtime.workspace.workdir.detection import changes, evidence
from tests.runtime.workspace.workdir.world import Rank, World


def checkpoint(step: int, names: str = "model optimizer") -> dict[str, str]:
    return {f"checkpoint-{step}/{name}.pt": str(step) for name in names.split()}


def in_place(world: World, nodes: str) -> list[Rank]:
    ranks = world.start(nodes)
    for rank in ranks:
        rank.do("in_place()")
    world.step()
    return ranks


@pytest.mark.integration
@pytest.mark.parametrize("nodes", ["ab", "aab"])
def test_a_save_outlives_its_node_once_its_rank_goes_on(world: World, nodes: str) -> None:
    first, *_ = in_place(world, nodes)
    first.write(checkpoint(1))
    first.do("keep()")
    first.write(checkpoint(2))
    first.do("shutil.rmtree('checkpoint-1')", "keep()")
    world.copies["a"].cut_off = True
    for rank in world.restart(nodes.replace("a", "c"), survivors=(len(nodes) - 1,)):
        assert rank.files == checkpoint(2)


@pytest.mark.integration
def test_the_log_says_what_a_lost_node_may_have_taken(
    world: World, said: Callable[[], str]
) -> None:
    first, _ = world.start("ab")
    world.save(first, checkpoint(1))
    world.restart("cb", survivors=(1,))
    assert "what was written on node 'a' in its last moments" in said()


@pytest.mark.integration
@pytest.mark.parametrize("has_waited", [False, True])
@pytest.mark.parametrize(
    ("nodes", "then"), [("aa", "aa"), ("aab", "aab"), ("ab", "cb"), ("ab", "ab")]
)
def test_half_a_save_stays_for_the_repeated_step_and_is_no_save_until_then(
    world: World, nodes: str, then: str, has_waited: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second, *_ = in_place(world, nodes)
    first.write(checkpoint(1))
    first.do("keep()")
    world.until_committed(checkpoint(1), training=True)
    second.write(checkpoint(2, "rng"))
    first.write(checkpoint(2, "model"))
    if has_waited:  # for a slot, so long that all files look finished
        monkeypatch.setattr(evidence, "SAVE_TIMEOUT_S", 0.0)
        monkeypatch.setattr(evidence, "QUIET_S", 0.0)
        monkeypatch.setattr(changes.ChangeFinder, "torn", lambda *_: [])
    survivors = tuple(range(1, len(nodes)))
    first, second, *_ = world.restart(then, survivors=survivors)
    assert checkpoint(2, "rng").items() <= second.files.items()
    first.do("step()")  # the optimizer's step is repeated before the save is
    for rank in world.restart(then):
        assert rank.files == checkpoint(1)


@pytest.mark.integration
@pytest.mark.parametrize("nodes", ["aa", "aab"])
def test_a_repeated_save_counts(world: World, nodes: str) -> None:
    first, second, *_ = in_place(world, nodes)
    second.write(checkpoint(1, "rng"))
    first.write(checkpoint(1, "model"))
    first, second, *_ = world.restart(nodes, survivors=tuple(range(1, len(nodes))))
    first.do("in_place()", "step()")
    first.write(checkpoint(1))
    second.script.stdin.write(b"keep()\n")  # which waits for the other's share
    first.do("keep()")
    world.until_committed(checkpoint(1, "model optimizer rng"))


def test_a_newcomer_that_never_catches_up_costs_no_finished_save(world: World) -> None:
    first, _ = in_place(world, "aa")
    first.write(checkpoint(1))
    first.do("keep()")
    newcomer, _ = world.restart("aa", survivors=(1,), is_joined=True)
    world.until_committed(checkpoint(1))
    newcomer.do("shutil.rmtree('checkpoint-1')")
    newcomer.write(checkpoint(0))
    assert world.restart("aa")[0].files == checkpoint(1)


@pytest.mark.integration
def test_what_a_survivor_has_deleted_stays_deleted(world: World) -> None:
    first, _, _ = in_place(world, "aab")
    first.write(checkpoint(1))
    first.do("keep()")
    first.write(checkpoint(2))
    first.do("shutil.rmtree('checkpoint-1')")
    assert world.restart("aab", survivors=(0, 2))[0].files == checkpoint(2)


def test_a_save_that_a_death_left_half_deleted_is_still_the_oldest(world: World) -> None:
    first, _ = in_place(world, "aa")
    first.write(checkpoint(1))
    first.do("keep()")
    world.until_committed(checkpoint(1))
    first.write(checkpoint(2))
    first.do("time.sleep(0.02)", "os.remove('checkpoint-1/model.pt')")
    folder = world.restart("aa", survivors=(1,))[0].folder.path
    assert min(folder.iterdir(), key=os.path.getmtime).name == "checkpoint-1"


def test_files_of_survivors_stay_when_a_second_failure_interrupts_the_recovery(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, _, _ = in_place(world, "aab")
    first.write(checkpoint(1))
    judge = restoring.Restorer.judge

    def after_an_attempt(restorer: restoring.Restorer) -> None:
        restorer._mark_assessed()
        judge(restorer)

    monkeypatch.setattr(restoring.Restorer, "judge", after_an_attempt)
    assert world.restart("aab", survivors=(0, 2))[0].files == checkpoint(1)
