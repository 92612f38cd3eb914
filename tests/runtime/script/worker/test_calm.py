"""A script is calm only while it makes steps and has no news, and its news rings the worker's bell."""

from __future__ import annotations

import pytest

from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.worker.calm import LEAD_S, Calm, calm_pause_s, may_be_calm
from distroml.runtime.script.worker.progress.pipe import ProgressPipe


def verdicts(steps: list[int], *, step_s: float = 0.02, news_at: int = -1) -> list[int]:
    """Poll once a second, and return 1 for each poll after which the script is calm."""
    calm = Calm()
    return [
        int(calm.after_poll(now_s, step, step_s, has_news=now_s == news_at))
        for now_s, step in enumerate(steps)
    ]


def test_calm_begins_after_two_seconds_of_steps_and_ends_with_the_first_poll_without_one():
    assert verdicts([0, 0, 0, 5, 50, 99, 99, 120, 170]) == [0, 0, 0, 0, 1, 1, 0, 0, 1]


def test_news_ends_the_calm_for_two_seconds():
    assert verdicts([1, 2, 3, 4, 5, 6, 7], news_at=3) == [0, 0, 1, 0, 0, 1, 1]


def test_a_long_step_is_calm_until_it_has_taken_twice_its_time():
    assert verdicts([1, 2, 2, 2, 3, 3, 3, 3, 3], step_s=2.0) == [0, 0, 1, 1, 1, 1, 1, 1, 0]


@pytest.mark.parametrize(
    ("is_only_host", "hang_limit_s", "may"),
    [(True, None, True), (True, 600, True), (True, 60, False), (False, None, False)],
)
def test_calm_needs_one_host_and_no_tight_hang_limit(is_only_host, hang_limit_s, may):
    assert may_be_calm(is_only_host=is_only_host, hang_limit_s=hang_limit_s) is may


def test_calm_workers_poll_together_just_before_their_node():
    assert 7.2 + calm_pause_s(7.2) == pytest.approx(9 - LEAD_S)
    assert 8.975 + calm_pause_s(8.975) == pytest.approx(12 - LEAD_S)


@pytest.fixture
def ends(tmp_path, monkeypatch):
    monkeypatch.setattr(line.time, "monotonic", lambda: 1.0)
    pipe = ProgressPipe(tmp_path / line.PIPE)
    yield line.Line(str(tmp_path)), pipe
    pipe.close()


def test_the_bell_rings_for_news_and_not_for_steps(ends):
    script, worker = ends
    for step in range(100):
        script.tell("Stepped", 1.0, None, 7)
        script.tell("Logged", step, "loss", "0.5")
    assert not worker.has_rung()
    script.tell("LostPeer")
    assert worker.has_rung()
    assert not worker.has_rung()
    assert len(worker.read()) == 201


def test_the_bell_rings_before_steps_fill_the_smallest_pipe(ends):
    script, worker = ends
    message = '["Counted", 1.0, 1, true]\n'
    for _ in range(2**16 // len(message)):
        script.tell("Counted", 1.0, 1, True)
    assert worker.has_rung()
