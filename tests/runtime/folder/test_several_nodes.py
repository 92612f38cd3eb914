"""All nodes begin a generation with the same whole files, whichever of them wrote them or is gone."""

from __future__ import annotations

import shutil

import pytest

from distroml.commands import CancelJob, RemoveJob
from distroml.runtime.folder import service
from tests.runtime.folder.world import World, until


def shard(step: int, rank: int) -> dict[str, str]:
    return {f"out/checkpoint-{step}/shard-{rank}.json": f'{{"step": {step}}}'}


def test_all_ranks_read_what_rank_0_saved_last(world: World) -> None:
    ranks = world.start("aab")
    for step, nodes in enumerate(("aab", "bac", "cb", "c", "c", "ac")):
        files = {"state.json": f'{{"step": {step}}}'}
        ranks[0].write(files)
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
    world: World, lost: str, steps: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("distroml.runtime.folder.keeper.ANNOUNCED_S", 0 if steps else 600)
    ranks, whole = world.start("ab"), {}
    for step in steps:
        for number, rank in enumerate(ranks):
            world.save(rank, shard(step, number))
            whole |= shard(step, number)
    left = 1 - "ab".index(lost)
    world.save(ranks[left], shard(20, left))
    ranks[left].do("shutil.rmtree('out/checkpoint-10', ignore_errors=True)")
    for rank in world.restart("ab".replace(lost, "c")):
        assert rank.files == whole
        assert not (rank.folder.path / "out/checkpoint-20").exists()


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
    rank.write({"ckpt.pt": "1"})
    until(lambda: "ckpt.pt" in rank.ledger.entries, "the save to count")
    rank, _ = world.restart("ab")
    assert (rank.run.set_aside / "ckpt.pt").read_text() == "1"
