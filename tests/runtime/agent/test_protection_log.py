"""Which lines a job's log gets about what a failure would cost."""

import pytest
from msgspec.structs import replace

from distroml.model.layout.obstacles import Obstacle
from distroml.model.layout.script_facts import Recovery, ScriptFact, StoredSave
from distroml.model.reports import WorkerPhase
from distroml.runtime.agent.protection_log import MAX_REPEATS, REPEAT_WINDOW_S, Announcer
from tests.model.layout.test_protection import HOLDS, script_job


def test_frequent_saves_get_few_lines_and_the_newest_is_not_lost():
    (job, (rank,)), announcer, lines = script_job("a", None), Announcer(), []
    for step in range(1, 101):
        fact = ScriptFact(recovery=Recovery.RESTART, save=StoredSave(step, step))
        ranks = [replace(rank, script=fact)]
        lines += announcer.lines(job, ranks, step)
    assert len(lines) == 1 + MAX_REPEATS
    (line,) = announcer.lines(job, ranks, 100 + REPEAT_WINDOW_S)
    assert "would cost the steps since the save of step 100: " in line
    assert announcer.lines(job, ranks, 10 * REPEAT_WINDOW_S) == []


def test_a_flapping_risk_is_named_once_and_hides_no_new_one():
    (job, (first, other)), announcer = script_job("ab", HOLDS, HOLDS, in_place=True), Announcer()

    def lines_for(risk):
        return announcer.lines(job, [first, replace(other, script=replace(HOLDS, risk=risk))], 0)

    risks = [Obstacle(f"it has {n} rows", "drop them") if n % 2 else None for n in range(100)]
    lines = [line for risk in risks for line in lines_for(risk)]
    (named,) = (line for line in lines if "does not recover in place" in line)
    assert named.endswith("it has 1 rows (on rank 1); drop them")
    assert len(lines) == 3 + MAX_REPEATS
    assert len(lines_for(Obstacle("it has a socket"))) == 2


@pytest.mark.parametrize("in_place", [False, True])
def test_a_marked_loop_is_told_of_its_snapshots(in_place):
    fact = replace(HOLDS, risk=Obstacle("it zips", "do not"), has_loop=True)
    job, ranks = script_job("ab", fact, fact, in_place=in_place)
    assert Announcer().lines(job, ranks, 0)[0] == (
        "distroml: this script takes no snapshots in memory: it zips; do not"
    )


def test_missing_ranks_are_awaited_until_the_job_is_over():
    (job, (rank,)), announcer = script_job("ab", HOLDS, in_place=True), Announcer()
    ranks = [replace(rank, phase=WorkerPhase.FINISHED)]
    assert announcer.lines(job, ranks, 0) == []
    assert len(announcer.lines(job, ranks, 0, is_over=True)) == 1
