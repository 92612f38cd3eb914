"""One project's sweep fills the tables of the state, and the others neither lose their jobs nor are kept out."""

from __future__ import annotations

from collections import Counter

import pytest
from msgspec.structs import replace

from distroml.consensus import machine
from distroml.consensus.accounting.shares import fair_share
from distroml.consensus.handlers import change, jobs
from distroml.model import commands as c
from tests.builders import Log, submit
from tests.consensus.handlers.test_projects import create

LIMIT = 300


@pytest.fixture
def log(monkeypatch: pytest.MonkeyPatch) -> Log:
    monkeypatch.setattr(jobs, "MAX_JOBS", LIMIT)
    log = Log()
    for name in ("vision", "speech"):
        log.ok(create(name))
    return log


def queue(log: Log, project: str, count: int, *, ended: bool = False) -> int:
    """Submit so many jobs, and return how many were accepted."""
    accepted = 0
    for _ in range(count):
        job_id = f"{project}-{log.sequence}"
        if not log(replace(submit(job_id, project=project), key=job_id)).outcome.error:
            accepted += 1
            if ended:
                log.ok(c.CancelJob(job_id=job_id, reason="done"))
    return accepted


def counts(log: Log) -> Counter[str]:
    return Counter(job.project for job in log.state.jobs.values())


@pytest.mark.parametrize(
    ("sizes", "part"), [([], 12), ([20], 12), ([2, 20], 10), ([2, 20, 9], 5), ([2, 3], 10)]
)
def test_unused_share_is_divided_among_the_other_projects(sizes: list[int], part: int) -> None:
    assert fair_share(sizes, 12) == part


@pytest.mark.parametrize("ended", [True, False])
def test_a_sweep_evicts_only_its_own_jobs(log: Log, ended: bool) -> None:
    queue(log, "speech", 20, ended=True)
    assert queue(log, "vision", 2 * LIMIT, ended=ended) == (2 * LIMIT if ended else LIMIT - 20)
    assert counts(log)["speech"] == 20
    assert len(log.state.jobs) <= LIMIT


def test_a_full_queue_keeps_no_other_project_from_its_part(log: Log) -> None:
    assert queue(log, "vision", LIMIT + 1) == LIMIT
    assert "project 'vision' has its part" in log.applied[-1].outcome.detail
    assert queue(log, "speech", LIMIT) == LIMIT // 2


def test_a_newcomer_gets_its_part_from_the_ended_jobs_of_the_largest(log: Log) -> None:
    queue(log, "default", 10, ended=True)
    queue(log, "vision", LIMIT, ended=True)
    queue(log, "speech", 100, ended=True)
    assert (counts(log)["default"], counts(log)["speech"]) == (10, 100)
    assert len(log.state.jobs) <= LIMIT


def test_the_table_is_bounded_however_many_projects_fill_it(log: Log) -> None:
    for number in range(12):
        log.ok(create(f"team{number}"))
        assert queue(log, f"team{number}", LIMIT // (number + 1)) >= 1
    assert len(log.state.jobs) <= 2 * LIMIT + 12


def test_large_records_evict_only_those_of_their_project(
    log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue(log, "speech", 3, ended=True)
    room = 4 * sum(job.size_bytes for job in log.state.jobs.values())
    monkeypatch.setattr(change, "MAX_ENDED_BYTES", room)
    queue(log, "vision", 40, ended=True)
    assert counts(log)["speech"] == 3
    assert sum(job.size_bytes for job in log.state.jobs.values()) <= room


def test_a_retry_is_known_after_the_sweep_of_another_project(
    log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine, "MAX_KEYS", 10)
    log.ok(replace(submit("first", project="speech"), key="mine"))
    queue(log, "vision", 40)
    assert log.ok(replace(submit("second", project="speech"), key="mine")).outcome.job_id == "first"
    assert len(log.state.keys) <= 10


def test_a_cluster_that_is_being_upgraded_evicts_as_its_older_nodes_do(log: Log) -> None:
    log.state = replace(log.state, level=9)
    queue(log, "speech", 20, ended=True)
    queue(log, "vision", LIMIT)
    assert counts(log) == {"vision": LIMIT}
