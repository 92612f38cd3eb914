"""Commits of a run's working directory: each node's newest counts, and none of the past."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distroml.model import FolderPart, JobStatus
from distroml.model import commands as c
from distroml.model.commands.checkpoints import DropStates
from tests.builders import Log, commit_state, fail, form, members, running


def commit_folder(
    job_id: str = "job-1", generation: int = 1, since: int = 1, node: str = "a", sequence: int = 1
) -> c.CommitFolder:
    part = FolderPart(
        node=node, node_rank="ab".index(node), sequence=sequence, tree=f"{node}{sequence}"
    )
    return c.CommitFolder(
        job_id=job_id,
        generation=generation,
        since=since,
        base=f"base{since}",
        node_count=2,
        part=part,
    )


def test_the_newest_part_of_each_node_counts_in_whatever_order_they_come() -> None:
    log = running(Log())
    for node, sequence in (("b", 1), ("a", 1), ("a", 3), ("a", 2)):
        log.ok(commit_folder(node=node, sequence=sequence))
    assert log.job().folder.trees == ("base1", "a3", "b1")
    assert log.job().folder.index == log.state.index - 1


def test_a_new_base_replaces_all_parts_and_fences_those_of_the_old_one() -> None:
    log = running(Log())
    log.ok(fail("job-1", 1))
    log.ok(commit_folder())
    log.ok(form("job-1", 2, members("a", "b")))
    assert log(commit_folder(sequence=2)).outcome.error == "stale-generation"
    log.ok(commit_folder(generation=2, sequence=2))
    log.ok(commit_folder(generation=2, since=2, node="b"))
    assert log(commit_folder(generation=2, sequence=3)).outcome.error == "stale-generation"
    assert log.job().folder.trees == ("base2", "b1")


def test_nothing_is_committed_to_an_ended_job_or_below_level_4() -> None:
    log = running(Log())
    log.ok(c.CancelJob(job_id="job-1", reason="asked"))
    assert log(commit_folder()).outcome.error == "wrong-status"
    assert running(Log(level=3))(commit_folder()).outcome.error == "not-built"


def stored_steps(log: Log) -> list[tuple[int, str]]:
    return [(part.step, part.node) for part in log.job().folder.states]


def test_a_state_stays_until_a_newer_one_is_whole() -> None:
    log = running(Log(), script="train.py")
    for node, rank, step in (("a", 0, 5), ("b", 1, 5), ("b", 1, 5), ("a", 0, 6), ("a", 0, 7), ("a", 0, 8), ("a", 0, 4)):  # fmt: skip
        log.ok(commit_state(node, rank, step=step))
    log.ok(commit_folder())
    assert stored_steps(log) == [(5, "a"), (5, "b"), (7, "a"), (8, "a")]
    log.ok(commit_state("b", 1, step=7))
    assert stored_steps(log) == [(7, "a"), (8, "a"), (7, "b")]
    folder = log.job().folder
    assert set(folder.trees) - set(folder.listed_trees) == {"a-7", "a-8", "b-7"}


def test_a_superseded_state_is_deleted_and_does_not_come_back() -> None:
    log = running(Log(), script="train.py")
    log.ok(fail("job-1", 1))
    log.ok(early := commit_state("a", 0))
    log.ok(form("job-1", 2, members("a", "b")))
    assert log(DropStates(job_id="job-1", generation=1)).outcome.error == "stale-generation"
    log.ok(DropStates(job_id="job-1", generation=2))
    for late in (early, replace(early, generation=2)):
        assert log(late).outcome.error == "stale-generation"
    assert stored_steps(log) == []


@pytest.mark.parametrize(
    ("status", "is_limited", "stays"),
    [(JobStatus.COMPLETED, False, False), (JobStatus.COMPLETED, True, True), (JobStatus.FAILED, False, True)],
)  # fmt: skip
def test_only_a_job_that_has_done_its_work_loses_its_state(
    status: JobStatus, is_limited: bool, stays: bool
) -> None:
    log = running(Log(), script="train.py", time_limit_s=60)
    log.ok(commit_state("a", 0))
    if is_limited:
        log.ok(c.LimitRun(job_id="job-1", reason="time"))
    log.ok(c.FinishRun(job_id="job-1", generation=1, status=status, reason="ended"))
    assert bool(stored_steps(log)) == stays
    assert log(commit_state("b", 1)).outcome.error == "wrong-status"


def test_no_state_is_stored_for_an_adapter_or_below_level_18() -> None:
    assert running(Log())(commit_state("a", 0)).outcome.error == "wrong-status"
    older = running(Log(level=17), script="train.py")
    assert older(commit_state("a", 0)).outcome.error == "not-built"
