"""A rank's own time is what remains of a step without its waits."""

from types import SimpleNamespace

import pytest

from distroml.model.jobs.evidence.warnings import Pace
from distroml.runtime.script.inside.injected.evidence.watching import pace, stopwatch


@pytest.fixture
def now(monkeypatch):
    now = SimpleNamespace(wall_s=0.0, cpu_s=0.0)
    clocks = SimpleNamespace(monotonic=lambda: now.wall_s, thread_time=lambda: now.cpu_s)
    for module in (pace, stopwatch):
        monkeypatch.setattr(module, "time", clocks)
    return now


@pytest.fixture
def stretch(now):
    """Return the summary of steps that load for 1 s, compute for 2 s, and wait for 3 s and 4 s."""

    def passes(wall_s, cpu_s=0):
        now.wall_s, now.cpu_s = now.wall_s + wall_s, now.cpu_s + cpu_s

    def timed(watch, *times):
        assert watch.start()
        watch.call_type(passes)(*times)

    def stretch(**device):
        measured = pace.Pace()
        for step in range(pace.FIRST_STEPS + pace.STRETCH_STEPS):
            passes(100 * (step < pace.FIRST_STEPS or step % 5 == 0))  # compilation, evaluation
            timed(measured.loader, 1)
            timed(measured.backward, 5, 2)
            timed(measured.collectives, 4)
            summary = measured.stepped(**device)
        return Pace(*summary, True, device["is_on_gpu"])

    return stretch


def test_waits_in_the_backward_pass_and_in_collectives_are_not_a_ranks_own_time(stretch):
    assert stretch(is_on_gpu=False, has_starved=False) == Pace(10, 3, 1, 2, 3, 7, True, False)


@pytest.mark.parametrize("has_starved", [False, True])
def test_loading_counts_only_if_the_gpu_runs_out_of_work(stretch, has_starved):
    assert stretch(is_on_gpu=True, has_starved=has_starved).own_s == has_starved


@pytest.mark.parametrize(("step_s", "most_timed"), [(0.002, 0.03), (0.017, 0.15), (0.045, 0.35)])
def test_few_short_steps_are_timed_and_a_stretch_takes_no_longer(now, step_s, most_timed):
    measured, timed, ends_s, steps = pace.Pace(), 0, [0.0], int(30 / step_s)
    for _ in range(steps):
        timed += measured.is_timing
        now.wall_s += step_s
        if summary := measured.stepped(is_on_gpu=False, has_starved=False):
            assert summary[0] == step_s
            ends_s.append(now.wall_s)
    assert timed <= most_timed * steps
    assert len(ends_s) > 30 / (pace.STRETCH_S + pace.REST_S + 4 * step_s)
