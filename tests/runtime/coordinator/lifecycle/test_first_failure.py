"""Which of several failed scripts is the root cause."""

import pytest
from msgspec.structs import replace

from distroml.model import commands
from distroml.model.jobs.evidence.ends import EndEvidence, Raised
from distroml.model.layout.script_facts import ScriptFact
from distroml.model.reports import ProgramEnd, WorkerPhase
from distroml.runtime.coordinator.monitoring.facts import RestartPolicy
from distroml.runtime.coordinator.monitoring.node_clocks import on_our_clock
from tests.runtime.coordinator.lifecycle.test_restart_policies import NCCL, training
from tests.runtime.coordinator.scenes import names


def raised(scene, error, ago_s=0.0):
    traceback = f'Traceback (most recent call last):\n  File "a.py", line 7, in f\n{error}'
    return Raised(at=scene.wall_s - ago_s, traceback=traceback, error=error)


def exits(scene, rank, exit_code=1, cause=None, ago_s=0.0, **fields):
    fields = {"error": cause.error, "traceback": cause.traceback} | fields if cause else fields
    fields.setdefault("ending", EndEvidence(raised=cause))
    end = ProgramEnd(exit_code=exit_code, at=scene.wall_s - ago_s, **fields)
    scene.change(rank, phase=WorkerPhase.PARKED, program_end=end, parked_at=scene.wall_s)


def failure(scene):
    (found,) = (d.action for d in scene.turn() if isinstance(d.action, commands.FailGeneration))
    return found


@pytest.fixture
def scene():
    return training(RestartPolicy.COUNTED, max_restarts=3)


def test_the_exception_that_was_raised_first_wins_over_the_first_exit(scene):
    exits(scene, 0, cause=raised(scene, "KeyError: a follow-up", 2.0), ago_s=1.0)
    exits(scene, 1, cause=raised(scene, "ValueError: a typo", 2.1))
    cause = failure(scene).cause
    assert (cause.rank, cause.clues.others, cause.clues.alike) == (1, (0,), ())


@pytest.mark.parametrize("follow_up", ["KeyError: a follow-up", NCCL])
def test_a_script_that_is_still_exiting_is_the_cause_and_delays_no_restart(scene, follow_up):
    scene.change(1, script=ScriptFact(raised=raised(scene, "ValueError: a typo", 1.0)))
    assert "FailGeneration" not in names(scene.turn())
    exits(scene, 0, cause=raised(scene, follow_up, 0.9))
    assert failure(scene).cause.error == "ValueError: a typo"


def test_a_run_that_ends_anyway_lets_the_first_script_exit():
    scene = training(RestartPolicy.EXTERNAL)
    first = raised(scene, "ValueError: a typo", 1.0)
    scene.change(1, script=ScriptFact(raised=first))
    exits(scene, 0, cause=raised(scene, "KeyError: a follow-up"))
    assert all("FinishRun" not in names(scene.step(after_s=1.0)) for _ in range(5))
    exits(scene, 1, cause=first)
    assert "FinishRun" in names(scene.step(after_s=1.0))


def test_a_kill_wins_over_the_error_of_a_peer_that_noticed_it_sooner(scene):
    exits(scene, 0, cause=raised(scene, "KeyError: a follow-up", 0.05))
    exits(scene, 1, -9)
    assert failure(scene).cause.rank == 1


def test_errors_that_differ_only_in_numbers_are_alike(scene):
    exits(scene, 0, cause=raised(scene, "OSError: no shard_0 on cuda:0", 0.1))
    scene.change(1, script=ScriptFact(raised=raised(scene, "OSError: no shard_1 on cuda:1")))
    assert failure(scene).cause.clues.alike == (1,)


def test_the_times_of_an_end_are_put_on_the_leaders_clock(scene):
    cause = raised(scene, "ValueError: a typo")
    end = ProgramEnd(exit_code=1, at=cause.at, ending=EndEvidence(raised=cause))
    fact = on_our_clock(scene.worker(0, program_end=end, script=ScriptFact(raised=cause)), 60.0)
    times = {fact.program_end.at, fact.program_end.ending.raised.at, fact.script.raised.at}
    assert times == {cause.at + 60.0}


@pytest.mark.parametrize(("size", "is_kept"), [(6000, True), (30_000, False)])
def test_the_evidence_never_makes_a_log_entry_too_big(scene, size, is_kept):
    cause = replace(raised(scene, "E: " + "e" * 500), traceback="t" * size)
    exits(scene, 0, cause=cause, traceback="x" * 100_000)
    scene.change(0, last_lines=("y" * 10_000,) * 100)
    failed = failure(scene)
    assert (failed.cause.clues.ending is not None) is is_kept
    entry = commands.Entry("a", 1, 1, 1, 0.0, failed)
    assert len(commands.encode_entry(entry)) < commands.MAX_ENTRY_BYTES - 12 * 1024  # for the ranks
