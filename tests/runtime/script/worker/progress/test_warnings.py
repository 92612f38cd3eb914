"""A worker turns what its script has seen into the rank's evidence for warnings."""

import math

from distroml.model.jobs.evidence.warnings import Course, NotFinite, Pace
from distroml.runtime.script.worker.progress.metrics import Reading
from distroml.runtime.script.worker.progress.pipe import Checked, Paced, Stepped
from distroml.runtime.script.worker.progress.tracker import ScriptProgress, Source
from distroml.runtime.script.worker.progress.warnings.evidence import not_finite_step


def test_a_resumed_scripts_finding_is_in_the_jobs_steps_and_counts_once_it_has_ended():
    progress = ScriptProgress()
    finding = NotFinite(Course.PASSING, 2, "nan")
    progress.apply_messages([Stepped(1, 101), Stepped(2), Checked(2, 1, finding, False)], 0)
    assert not_finite_step(progress.numerics(1000)) is None
    progress.warnings.end()
    assert not_finite_step(progress.numerics(0)) == 102


def printing(name, *values):
    progress = ScriptProgress()
    readings = [Reading(step, {name: value}) for step, value in enumerate(values, 1)]
    progress.read(Source.LINES, readings, 0)
    return progress


def test_a_printed_loss_counts_only_if_it_stays_nan_and_no_loss_can_be_seen():
    nan = math.nan
    lasting = printing("loss", 1, nan, 1, nan, nan, nan)
    assert not_finite_step(lasting.numerics(0)) == 4
    lasting.apply_messages([Checked(6, 6, None, False)], 0)
    for progress in (
        lasting,
        printing("loss", nan, nan, 1),
        printing("best_loss", *[math.inf] * 9),
    ):
        assert not_finite_step(progress.numerics(0)) is None


def test_a_rank_is_only_as_slow_as_in_the_best_of_three_stretches():
    progress, reported = ScriptProgress(), []
    for own_s in (1, 9, 9, 9):
        progress.apply_messages([Paced(Pace(10, own_s, 0, 0, own_s, 0, True, False))], 0)
        reported.append(progress.warnings.pace and progress.warnings.pace.least_own_s)
    assert reported == [None, None, 1, 9]
