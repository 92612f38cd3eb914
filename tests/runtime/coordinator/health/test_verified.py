"""The last verified state: which checkpoint it is, that retention keeps it, and that a failed audit goes back to it."""

from __future__ import annotations

from typing import Any

import pytest

from distroml.model import FailureKind
from distroml.model import commands as c
from distroml.model.jobs.health import AUDITS_TO_VERIFY, Remedy
from distroml.runtime.coordinator.checkpoints.retention import surplus
from distroml.spec import Checkpointing
from distroml.spec.health import Health
from tests.builders import Log, commit, fail, form, members, node
from tests.consensus.handlers.test_anomalies import record, running, steps


def audited(every: int = 10) -> Log:
    return running(
        checkpointing=Checkpointing(keep_last=1), health=Health(audit_every_n_steps=every)
    )


def saves(log: Log, step: int, **fields: Any) -> None:
    log.ok(commit(step, log.job().generation_number, **({"audited": True} | fields)))
    gone = tuple(one.step for one in surplus(log.state, log.job()))
    log.ok(c.RetireCheckpoints(job_id="job-1", steps=gone, reason="policy"))


def caught(log: Log, step: int, rank: int = 2) -> list[int]:
    number, kind = log.job().generation_number, FailureKind.MISCALCULATION
    log.ok(
        record(step, Remedy.ROLL_BACK, rank, kind=kind, generation=number, trusted_step=step - 1)
    )
    return steps(log)


def test_audits_to_verify_catch_a_host_that_errs_in_one_pass_of_ten() -> None:
    assert 0.9 ** (2 * AUDITS_TO_VERIFY) < 0.001 < 0.9 ** (2 * AUDITS_TO_VERIFY - 2)


def test_two_more_checkpoints_at_most_keep_a_verified_state_that_moves_on() -> None:
    log = audited()
    for step in range(25, 2001, 25):
        saves(log, step)
        verified = log.job().verified_checkpoint()
        assert len(steps(log)) <= 3
        assert (verified is None) == (step < 360)
        assert verified is None or 330 <= step - verified.step <= 2 * 360
    assert [one.step for one in surplus(log.state, log.job(), is_over=True)] == steps(log)[:-1]
    assert caught(log, 2005) == [verified.step]


@pytest.mark.parametrize(("every", "is_audited"), [(1, True), (10, False), (10_000, True)])
def test_nothing_more_is_kept_where_no_audit_could_use_it(every: int, is_audited: bool) -> None:
    log = audited(every)
    for step in (100, 200, 900):
        saves(log, step, audited=is_audited)
    assert steps(log) == [900]


@pytest.mark.parametrize(("rank", "left"), [(2, [50]), (0, [])])
def test_what_precedes_the_hosts_first_part_is_trusted(rank: int, left: list[int]) -> None:
    log = audited()
    saves(log, 50)
    for command in (node("c"), fail("job-1", 1), form("job-1", 2, members(*"aac"), resume_step=50)):
        log.ok(command)
    saves(log, 100)
    assert caught(log, 120, rank) == left
