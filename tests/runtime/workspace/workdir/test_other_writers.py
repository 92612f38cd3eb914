"""Saves beside other writers: slow ranks, threads that monitor, processes that no step holds, and ranks that declare."""

from __future__ import annotations

import os

import pytest

from distroml.model.commands import CancelJob
from distroml.runtime.workspace.workdir.backup import copier
from distroml.runtime.workspace.workdir.detection import changes
from tests.runtime.workspace.workdir.world import World, until

pytestmark = pytest.mark.integration

CACHE = """
import os, time
parent = os.getppid()
for number in range(10**5):
    if os.getppid() != parent:
        break
    with open(f"cache/{number}", "w") as file:
        file.write("x" * 200)
    time.sleep(0.003)
"""


def checkpoint(step: int) -> dict[str, str]:
    return {f"checkpoint-{step}/{name}": str(step) for name in ("model", "optimizer")}


@pytest.mark.parametrize("begun", ["PK\x03\x04", "\0raw"], ids=["archive", "unknown format"])
def test_a_slow_save_is_not_taken_for_a_log(
    world: World, begun: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "QUIET_S", 0)
    slow, quick = world.start("aa")
    world.save(slow, whole := {"model": "1", "optimizer": "1"})
    slow.do(f"begin('model', {begun!r})")
    until(lambda: slow.ledger.opened, "a look at the open file")
    # Not sooner: a file that is still empty when its time is up counts as a log.
    monkeypatch.setattr(changes, "SAVE_TIMEOUT_S", 0)
    quick.write({"optimizer": "2"})
    until(lambda: "optimizer" in slow.ledger.closed, "a look at the other")
    assert world.restart("aa")[0].files == whole


def test_a_process_that_fills_a_cache_does_not_keep_saves_from_being_kept(world: World) -> None:
    (rank,) = world.start("a")
    rank.do(
        f"import subprocess; os.mkdir('cache'); subprocess.Popen([sys.executable, '-c', {CACHE!r}], stdout=2)"
    )
    for step in "12":
        world.save(rank, {"ckpt": step})


def test_thread_with_an_open_csv_file_does_not_block_saves(world: World) -> None:
    (rank,) = world.start("a")
    world.step()
    rank.do(
        r"threading.Thread(target=lambda: (begin('gpu.csv', '1\n'), time.sleep(99)), daemon=True).start()"
    )
    until(lambda: rank.ledger.opened, "a look at the table")
    rank.do("time.sleep(0.02); write('ckpt', '1')")
    until(lambda: world.step() or rank.ledger.moments[-1].basis == "step", "the save to count")
    assert world.restart("a")[0].files == {"ckpt": "1", "gpu.csv": "1\n"}


def test_steps_do_not_end_the_save_of_another_process(world: World) -> None:
    (rank,) = world.start("a")
    world.save(rank, checkpoint(1))
    rank.do("os.system('mkdir checkpoint-2; echo 2 > checkpoint-2/model')")
    rank.do("[(step(), time.sleep(0.02)) for _ in range(20)]")
    assert world.restart("a")[0].files == checkpoint(1)


def test_a_last_save_stays_when_an_unrelated_file_is_cut_short(world: World) -> None:
    (rank,) = world.start("a")
    world.step()
    rank.write({"final.pt": "1"})
    world.until_committed({"final.pt": "1"})
    rank.do("""begin('predictions.json', '{"a": 1')""")
    assert world.restart("a")[0].files == {"final.pt": "1"}


def test_ranks_that_each_declare_their_share_complete_a_save_together(world: World) -> None:
    ranks = world.start("aa")
    for number, rank in enumerate(ranks):
        rank.do(f"write('rank{number}', '1'); saved()")
    ranks[0].do("write('rank0', '2'); saved()")
    assert world.restart("aa")[0].files == {"rank0": "1", "rank1": "1"}


def test_a_declaration_that_comes_too_early_counts_at_the_next_step(world: World) -> None:
    first, second = world.start("aa")
    world.step()
    first.do("write('rank0', '1'); saved()")
    second.do("begin('rank1', '')")
    first.do("write('rank0', '2'); saved()")
    second.do("left_open[0].write('2'); left_open.pop().close()")
    world.until_committed({"rank0": "2", "rank1": "2"}, training=True)


def test_a_declaration_between_two_generations_returns(world: World) -> None:
    (rank,) = world.start("a")
    world.step()
    rank.folder.pause()
    rank.script.stdin.write(b"saved()\n")
    os.set_blocking(rank.script.stdout.fileno(), False)
    until(rank.script.stdout.read, "saved() to return")


def test_a_shipped_file_that_is_not_kept_is_set_aside_before_it_comes_back(world: World) -> None:
    (rank,) = world.start("a", code={"state.db": "shipped"}, keep=("out/",))
    rank.write({"state.db": "changed"})
    assert world.restart("a")[0].files == {"state.db": "shipped"}
    until(lambda: world.set_aside == {"1/a/state.db": "changed"}, "the commit")


def test_a_job_that_continues_another_keeps_rewritten_shipped_files_unless_they_were_edited(
    world: World,
) -> None:
    (rank,) = world.start("a", code={"state": "0", "settings": "old"})
    rank.write({"state": "5", "settings": "rewritten", "model": "5"})
    rank.finish()
    world.log.ok(CancelJob(job_id="job-1", reason="asked"))
    world.job_id = "job-2"
    (rank,) = world.start("b", code={"state": "0", "settings": "new"}, continues="job-1")
    assert rank.files == {"state": "5", "settings": "new", "model": "5"}
    assert rank.folder.saved


def test_a_pool_that_always_has_a_file_open_keeps_its_finished_results(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copier, "SAVE_TIMEOUT_S", 0.3)
    (rank,) = world.start("a")
    rank.do(r"begin('shard-99', 'half\n')")
    until(lambda: rank.ledger.opened, "a look at the open file")
    rank.write(finished := {f"shard-{number}": "whole\n" for number in range(20)})
    world.until_committed(finished)
    assert world.restart("a")[0].files == finished


def test_results_that_came_together_once_are_not_one_save(world: World) -> None:
    (rank,) = world.start("a")
    rank.write(results := {f"out/{number}.json": "{}" for number in range(5)})
    world.until_committed(results)
    rank.write({"out/5.json": "{}"})
    assert world.restart("a")[0].files == results | {"out/5.json": "{}"}


def test_the_save_of_a_thread_is_over_without_a_step(world: World) -> None:
    (rank,) = world.start("a")
    world.step()
    rank.do("from concurrent.futures import ThreadPoolExecutor; pool = ThreadPoolExecutor()")
    rank.do("pool.submit(lambda: write('ckpt', '1')).result()")
    world.until_committed({"ckpt": "1"})
    assert world.restart("a")[0].files == {"ckpt": "1"}
