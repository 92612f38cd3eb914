"""Going back for spoiled weights costs no restart, and no warning anticipates what the repeat will show."""

from msgspec.structs import replace

from distroml.model import FailureKind, JobStatus
from distroml.model.jobs.evidence.repeats import Origin, Repeat, Sign, Spoiling
from distroml.model.jobs.evidence.replicas import Comparisons
from distroml.model.jobs.evidence.sentences import GOES_BACK
from distroml.model.layout.script_facts import ScriptFact
from distroml.model.reports import ProgramEnd, WorkerPhase
from tests.runtime.coordinator.health.test_warnings import found, training, verdicts
from tests.runtime.coordinator.scenes import names

FIRST = Spoiling(is_finite=False, good_step=8, step=12, sign=Sign.LOSS, origins=(Origin(2),))


def report(scene, numerics=None, **fields):
    for rank in range(3):
        scene.change(rank, script=ScriptFact(numerics=numerics, comparisons=Comparisons(**fields)))
    return names(scene.step())


def test_the_warning_of_lost_weights_waits_only_while_the_ranks_may_go_back():
    scene = training()
    assert report(scene, found(10, 10), repeatable_after=8) == []
    assert report(scene, found(10, 10), repeatable_after=12) == ["RecordAnomaly"]


def test_going_back_names_the_rank_and_uses_up_no_restart():
    scene = training()
    assert report(scene, found(10, 10), repeat=Repeat(first=FIRST)) == []
    end = ProgramEnd(exit_code=1, at=scene.wall_s, error=GOES_BACK)
    scene.change(0, phase=WorkerPhase.PARKED, parked_at=scene.wall_s, program_end=end)
    assert names(scene.step()) == ["FailGeneration"]
    job, (verdict,) = scene.job(), verdicts(scene)
    assert (job.status, job.restarts, job.strikes) == (JobStatus.RECOVERING, 0, 0)
    assert verdict.ranks == (2,)
    assert "go back to step 8" in verdict.summary


def test_a_fault_that_has_passed_is_recorded_once_and_marks_no_host():
    scene, repeat = training(), Repeat(first=FIRST, is_over=True)
    nodes = scene.log.state.nodes
    assert report(scene, repeat=repeat) == ["RecordAnomaly"]
    assert report(scene, repeat=repeat) == []
    assert (scene.job().health.counts, scene.log.state.nodes) == (
        {FailureKind.NOT_FINITE: 1},
        nodes,
    )


def test_a_fault_that_recurs_is_the_only_warning_of_it():
    scene, repeat = training(), Repeat(first=FIRST, is_over=True, again=replace(FIRST, step=9))
    assert report(scene, found(9, 9), repeat=repeat) == ["RecordAnomaly"]
    assert report(scene, found(9, 9)) == []
    assert "in step 9, first on rank 2 on host b, also when" in verdicts(scene)[0].summary
