"""Commits of a run's working directory: each node's newest counts, and none of the past."""

from __future__ import annotations

from distroml.model import FolderPart
from distroml.model import commands as c
from tests.builders import Log, fail, form, members, running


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
