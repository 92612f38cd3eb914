"""What becomes of a script's last files if they cannot be stored at once, or if it fails for good."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from msgspec.structs import replace

from distroml.model import JobStatus
from distroml.model.jobs.saved import UnstoredKind
from distroml.runtime.workspace.workdir import service, working
from distroml.runtime.workspace.workdir.backup import commit_queue, versions
from tests.runtime.workspace.workdir.world import LIMIT_S, Rank, World, until

pytestmark = pytest.mark.integration

FINAL = {"model.bin": "final"}


@pytest.fixture(autouse=True)
def _quick_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "SWEEP_S", 0)
    monkeypatch.setattr(commit_queue, "MIN_RETRY_S", 0.01)
    monkeypatch.setattr(working, "RETRY", working.Backoff(0.01, 0.01))
    monkeypatch.setattr(working, "FAILED_S", LIMIT_S)


def with_final_files(world: World) -> Rank:
    """Return a rank that has written files which only its last commit will have."""
    (rank,) = world.start("a")
    until(lambda: world.log.job().folder, "the first commit")
    rank.folder.pause()
    rank.write(FINAL)
    return rank


def fail(rank: Rank) -> None:
    rank.kill()
    rank.folder.leave_failed(by_itself=True)


@pytest.mark.parametrize(
    ("fault", "told"),
    [
        ("cut_off", "does not answer"),
        ("hangs", "still being copied"),
        ("shortfall", "no other node"),
    ],
)
def test_the_next_agent_stores_a_result_without_its_worker(
    world: World, monkeypatch: pytest.MonkeyPatch, fault: str, told: str
) -> None:
    monkeypatch.setattr(commit_queue, "HAND_OVER_S", 0 if fault == "hangs" else LIMIT_S)
    rank = with_final_files(world)
    setattr(world.copies["a"], fault, "node b is full")
    rank.finish()
    assert told in world.log.job().unstored_text
    assert not world.committed
    world.restart_agent("a")
    setattr(world.copies["a"], fault, "")
    world.sweep_until(lambda: not any((world.root / "a/queue").iterdir()), "an empty queue")
    assert (world.committed, world.log.job().unstored) == (FINAL, ())


def test_one_copy_is_enough_in_the_end(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    world.copies["a"].shortfall = "node b is full"
    with_final_files(world).finish()
    monkeypatch.setattr(commit_queue, "COPY_WAIT_S", 0)
    world.sweep_until(lambda: world.committed == FINAL, "the commit")


def test_a_worker_stays_until_a_leader_knows_of_its_files(world: World) -> None:
    rank = with_final_files(world)
    world.has_leader = False
    with ThreadPoolExecutor() as pool:
        finished = pool.submit(rank.finish)
        until((world.root / "a/queue/job-1").exists, "the commit to fail")
        assert not finished.done()
        world.has_leader = True
        finished.result()
    assert world.log.job().is_storing


def test_a_result_waits_for_disk_space(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    rank = with_final_files(world)
    monkeypatch.setattr(working, "FINISH_S", 0)
    monkeypatch.setattr(versions, "RESERVE_BYTES", 2**62)
    with ThreadPoolExecutor() as pool:
        finished = pool.submit(rank.finish)
        until(lambda: "no space" in world.log.job().unstored_text, "the note")
        monkeypatch.setattr(versions, "RESERVE_BYTES", 0)
        finished.result()
    assert (world.committed, world.log.job().unstored) == (FINAL, ())


def test_a_node_that_has_lost_its_queue_says_so_also_to_the_next_job(
    world: World, said: Callable[[], str]
) -> None:
    rank = with_final_files(world)
    world.copies["a"].cut_off = True
    rank.finish()
    world.restart_agent("a")
    shutil.rmtree(world.root / "a/queue")
    world.sweep_until(lambda: world.log.job().unstored[0].kind is UnstoredKind.LOST, "the note")
    world.end(JobStatus.CANCELLED)
    world.job_id = "job-2"
    world.start("b", continues="job-1")
    assert "of job job-1, but its newest files on node a are not stored" in said()


@pytest.mark.parametrize("status", [JobStatus.FAILED, JobStatus.CANCELLED])
def test_the_files_of_an_ended_job_reach_a_store_that_comes_back(
    world: World, status: JobStatus
) -> None:
    world.copies["a"].cut_off = True
    (rank,) = world.start("a")
    rank.do("write('model.bin', 'final'); saved()")
    if status is JobStatus.FAILED:
        fail(rank)
    else:  # its worker is killed without a last commit
        queued = world.root / "a/queue/job-1"
        until(lambda: queued.exists() and "declaration" in queued.read_text(), "the save's commit")
        rank.folder.pause()
    world.end(status)
    world.copies["a"].cut_off = False
    world.sweep_until(lambda: world.committed == FINAL, "the commit")
    if status is JobStatus.FAILED:
        world.sweep_until(lambda: not rank.folder.path.exists(), "the directory to go")


def test_during_an_upgrade_the_files_stay_on_their_node(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(working, "FINISH_S", 0)
    world.log.state = replace(world.log.state, level=16)
    rank = with_final_files(world)
    world.copies["a"].cut_off = True
    rank.finish()
    assert rank.run.only_copy.exists()
    assert not world.log.job().unstored


@pytest.mark.parametrize("restarts", [False, True])
def test_the_export_of_a_job_that_fails_for_good_is_at_its_own_path(
    world: World, restarts: bool
) -> None:
    saved = {"model.bin": "early", "state/a.bin": "1", "state/b.json": "{}"}
    export = FINAL | {"export/weights.bin": "w" * 100}
    (rank,) = world.start("a")
    rank.write(saved)
    rank.do("saved()")
    world.until_committed(saved)
    rank.folder.pause()
    rank.write(export | {"checkpoint-2/a.bin": "2", "state/a.bin": "2", "state/b.json": '{"'})
    fail(rank)
    assert world.committed == saved
    if restarts:
        (rank,) = world.restart("a")
        assert rank.files == saved
        fail(rank)
    world.end(JobStatus.FAILED)
    assert world.committed == saved | export
    assert world.set_aside["last-save/all/model.bin"] == "early"


def with_a_save(world: World, nodes: str, saved: dict[str, str]) -> list[Rank]:
    ranks = world.start(nodes)
    ranks[0].write(saved)
    ranks[0].do("saved()")
    world.until_committed(saved)
    return ranks


@pytest.mark.parametrize("name", ["step-9/model.bin", "model.bin"])
@pytest.mark.parametrize("begun", [{}, {"scores.json": ""}], ids=["no scores", "scores begun"])
def test_weights_that_look_like_half_a_save_are_an_export_but_are_never_resumed_from(
    world: World, name: str, begun: dict[str, str]
) -> None:
    saved = {"model.bin": "8", "step-8/model.bin": "8", "step-8/optimizer.bin": "8"}
    (rank,) = with_a_save(world, "a", saved)
    for is_last in (False, True):
        rank.do("saved()")
        until(lambda: rank.ledger.declared_ns, "the declaration")  # noqa: B023 (it is called at once)
        rank.folder.pause()
        rank.write({name: "final"} | begun)
        fail(rank)
        if not is_last:
            (rank,) = world.restart("a")
            assert rank.files == saved
    world.end(JobStatus.FAILED)
    assert world.committed == saved | {name: "final"}
    world.job_id = "job-2"
    assert world.start("b", continues="job-1")[0].files == saved


def test_an_export_is_not_listed_once_a_later_save_has_superseded_it(world: World) -> None:
    (rank,) = with_a_save(world, "a", {"step-1/model.bin": "1"})
    rank.folder.pause()
    rank.write({"step-2/model.bin": "half"})
    fail(rank)
    (rank,) = world.restart("a")
    rank.write({"step-3/model.bin": "3"})
    rank.do("saved()")
    world.until_committed({"step-3/model.bin": "3"})
    fail(rank)
    world.end(JobStatus.FAILED)
    assert world.committed == {"step-1/model.bin": "1", "step-3/model.bin": "3"}


def test_an_export_is_at_its_own_path_if_another_node_failed_in_the_evaluation(
    world: World,
) -> None:
    saved, export = {"state.json": "{}"}, {"export/model.json": "[1]"}
    first, second = with_a_save(world, "ab", saved)
    first.folder.pause()
    first.write(export | {"export/cut.json": "[", "step-2/model.json": "[]"})
    fail(second)
    first, second = world.restart("ab")
    assert first.files == saved
    until(lambda: len(world.set_aside) == 3, "the displaced files")
    fail(second)
    world.end(JobStatus.FAILED)
    assert world.committed == saved | export


@pytest.mark.parametrize("nodes", ["a", "ab"])
def test_an_export_stays_at_its_own_path_after_a_restart_has_fallen_back(
    world: World, nodes: str
) -> None:
    first, *_ = world.start(nodes)
    for files in ({"state.bin": "1"}, FINAL):
        first.write(files)
        world.until_committed(files)
    fail(first)
    fail(world.restart(nodes)[0])
    first, *_ = world.restart(nodes, failed_at_start=True)
    assert first.files == {"state.bin": "1"}
    until(lambda: world.set_aside and "model.bin" not in world.committed, "the displaced files")
    fail(first)
    world.end(JobStatus.FAILED)
    assert world.committed == {"state.bin": "1"} | FINAL


def test_an_export_needs_no_confirmation_by_the_other_nodes_of_a_failed_job(world: World) -> None:
    first, second = world.start("ab")
    second.folder.pause()
    first.write(FINAL)
    fail(first)
    world.end(JobStatus.FAILED)
    assert world.committed == FINAL


@pytest.mark.parametrize("name", ["private.bin", "\udcff.bin"], ids=["unreadable", "not UTF-8"])
def test_a_file_that_cannot_be_kept_holds_up_no_other_and_stays_on_its_node(
    world: World, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    rank = with_final_files(world)
    (rank.folder.path / name).touch(0o600)
    # As if a container had written it under another user.
    monkeypatch.setattr("os.access", lambda path, mode: not str(path).endswith("private.bin"))
    rank.finish()
    assert world.committed == FINAL
    assert (rank.run.loose_names(), rank.run.awaited_commit()) == (("files",), None)


def test_a_directory_that_cannot_be_read_stays_on_its_node(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    rank, scandir = with_final_files(world), os.scandir
    (rank.folder.path / "private").mkdir(0o700)

    def as_another_user(path):
        if str(path).endswith("/private"):
            raise PermissionError(path)
        return scandir(path)

    monkeypatch.setattr(os, "scandir", as_another_user)
    rank.finish()
    assert world.committed == FINAL
    assert rank.run.loose_names() == ("files",)
