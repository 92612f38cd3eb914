"""All nodes begin a generation with the same whole files, whichever of them wrote them or is gone."""

from __future__ import annotations

import itertools
import shutil

import pytest
from msgspec.structs import replace

from distroml.model.commands import CancelJob, RemoveJob
from distroml.runtime.workspace.workdir import service
from tests.runtime.workspace.workdir.world import World, until

pytestmark = pytest.mark.integration


def shard(step: int, rank: int) -> dict[str, str]:
    return {f"out/checkpoint-{step}/shard-{rank}.json": f'{{"step": {step}}}'}


def test_all_ranks_read_what_rank_0_saved_last(world: World) -> None:
    ranks = world.start("aab")
    for step, nodes in enumerate(("aab", "bac", "cb", "c", "c", "ac")):
        files = {"state.json": f'{{"step": {step}}}'}
        ranks[0].write(files)
        # A node that leaves before the commit might hold a part of the save, so wait for the commit.
        if {rank.plan.node for rank in ranks} - set(nodes):
            world.until_committed(files, training=True)
        ranks = world.restart(nodes)
        assert [(rank.files, rank.folder.saved) for rank in ranks] == [(files, True)] * len(nodes)


def test_of_a_file_that_each_node_writes_all_get_the_newest_whole_one(world: World) -> None:
    first, second = world.start("ab")
    world.save(first, {"snapshot.pt": "1"})
    world.save(second, {"snapshot.pt": "2"})
    first.do("begin('snapshot.pt', 'half')")
    assert [rank.files for rank in world.restart("ab")] == [{"snapshot.pt": "2"}] * 2


@pytest.mark.parametrize("lost", ["a", "b"])
@pytest.mark.parametrize("steps", [(), (10,)], ids=["first", "second"])
def test_a_checkpoint_without_the_shard_of_a_lost_node_is_not_seen(
    world: World, lost: str, steps: tuple[int, ...]
) -> None:
    ranks, whole = world.start("ab"), {}
    for step in steps:
        for number, rank in enumerate(ranks):
            rank.write(shard(step, number))
            whole |= shard(step, number)
        world.until_committed(whole, training=True)
    left = 1 - "ab".index(lost)
    world.copies[lost].cut_off = True
    for number, rank in enumerate(ranks):
        rank.write(shard(20, number))
    until(
        lambda: world.step() or shard(20, left).keys() <= ranks[left].ledger.entries.keys(),
        "a shard",
    )
    ranks[left].do("shutil.rmtree('out/checkpoint-10', ignore_errors=True)")
    for rank in world.restart("ab".replace(lost, "c")):
        assert rank.files == whole
        assert not (rank.folder.path / "out/checkpoint-20").exists()
    until(
        lambda: any("checkpoint-20" in path for path in world.set_aside),
        "the shard to be set aside",
    )


def test_files_that_nodes_rewrite_in_each_step_are_of_one_step(world: World) -> None:
    ranks = world.start("ab")
    for step in itertools.count(1):
        for number, rank in enumerate(ranks):
            rank.write({f"rank{number}": str(step)})
        world.step()
        if int(world.committed.get("rank0", 0)) > 20:
            break
    first, second = world.restart("ac")
    assert first.files == second.files
    assert int(first.files["rank0"]) == int(first.files["rank1"]) > 20


def test_a_save_that_a_living_node_had_yet_to_begin_is_taken_back_on_the_other(
    world: World,
) -> None:
    first, second = world.start("ab")
    first.write({"rank0.json": "1"})
    second.write({"rank1.json": "1"})
    world.until_committed(whole := {"rank0.json": "1", "rank1.json": "1"}, training=True)
    first.write({"rank0.json": "2"})
    until(
        lambda: len(first.ledger.moments) > 1 and first.ledger.moments[-1].basis == "pattern",
        "a look",
    )
    assert [rank.files for rank in world.restart("ab")] == [whole] * 2


def test_what_one_node_deletes_does_not_come_back_from_another(world: World) -> None:
    world.save(world.start("ab")[0], {"ckpt-1.pt": "1"})
    first, _ = world.restart("ab")
    world.save(first, {"ckpt-2.pt": "2"})
    first.do("os.remove('ckpt-1.pt')")
    assert [rank.files for rank in world.restart("ab")] == [{"ckpt-2.pt": "2"}] * 2


def test_a_node_that_comes_back_brings_nothing_of_the_past(world: World) -> None:
    (rank,) = world.start("a")
    world.save(rank, {"ckpt.pt": "1"})
    world.copies["a"].cut_off = True
    rank.write({"stale.json": "{}"})
    (rank,) = world.restart("b")
    assert rank.files == {"ckpt.pt": "1"}
    world.save(rank, {"ckpt.pt": "2"})
    world.copies["a"].cut_off = False
    assert world.restart("a")[0].files == {"ckpt.pt": "2"}


def test_a_data_directory_that_was_put_back_begins_with_what_is_committed(world: World) -> None:
    (rank,) = world.start("a")
    rank.write({"ckpt.pt": "1"})
    rank.finish()
    shutil.copytree(world.root / "a/runs", world.root / "backup")
    (rank,) = world.restart("a")
    rank.write({"ckpt.pt": "2"})
    rank.finish()
    (world.root / "a/runs").rename(world.root / "gone")
    (world.root / "backup").rename(world.root / "a/runs")
    assert world.restart("a")[0].files == {"ckpt.pt": "2"}


def test_a_damaged_version_is_fetched_again(world: World) -> None:
    (rank,) = world.start("a")
    world.save(rank, {"ckpt.pt": "whole"})
    (rank.run.versions / rank.ledger.entries["ckpt.pt"].blob).write_text("wrong")
    rank.do("begin('ckpt.pt', 'half')")
    assert world.restart("a")[0].files == {"ckpt.pt": "whole"}


def test_the_directory_of_an_ended_run_goes_unless_it_has_the_only_copy(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    def is_swept(name: str) -> bool:
        for node, one in world.services.items():
            world.loop.call_soon_threadsafe(one.sweep_when_due, world.root / node / "runs", ())
        return not any((world.root / name / "runs").iterdir())

    monkeypatch.setattr(service, "SWEEP_S", 0)
    first, second = world.start("ab")
    first.finish()
    second.finish()
    first.run.only_copy.touch()
    world.log.ok(CancelJob(job_id="job-1", reason="asked"))
    until(lambda: is_swept("b"), "the directory to go")
    assert not is_swept("a")
    world.log.ok(RemoveJob(job_id="job-1"))
    until(lambda: is_swept("a"), "the only copy to go with its job")


def test_saves_that_a_failing_store_never_got_are_set_aside_at_a_restart(world: World) -> None:
    rank, _ = world.start("ab")
    world.copies["a"].cut_off = True
    rank.do("write('ckpt.pt', '1'); saved()")
    until(lambda: "ckpt.pt" in rank.ledger.entries, "the save to count")
    rank, _ = world.restart("ab")
    assert (rank.run.set_aside / "1/a/ckpt.pt").read_text() == "1"


def test_below_level_8_a_first_checkpoint_needs_all_shards_and_nothing_is_swept(
    world: World,
) -> None:
    world.log.state = replace(world.log.state, level=7)
    first, second = world.start("ab")
    second.do("begin('out/checkpoint-1/shard-1.json', '{')")
    first.write(shard(1, 0))
    first.do("saved()")
    world.until_committed(shard(1, 0))
    assert not world.log.job().folder.parts[0].moments
    first, _ = world.restart("ac")
    assert first.files == {}
    first.do("""begin('report.json', '{"')""")
    first.kill()
    first.folder.leave_failed(by_itself=True)
    assert first.run.only_copy.exists()
