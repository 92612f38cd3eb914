"""When a script that only computes shows a sign of life."""

import pytest

from distroml.runtime.script.worker.progress import observer as module
from distroml.runtime.script.worker.progress.observer import FIRST_STEP_S, Observer
from distroml.runtime.script.worker.progress.tracker import ScriptProgress


@pytest.mark.parametrize(
    ("resumed", "step", "silent_s", "lives"),
    [(0, 0, 900, True), (40, 40, 900, True), (40, 41, 900, False), (0, 0, FIRST_STEP_S, False)],
    ids=["first step", "first after a resume", "later step", "spins for ever"],
)
def test_a_loop_that_counts_its_steps_may_compile_the_first(
    monkeypatch, tmp_path, resumed, step, silent_s, lives
):
    now_s = 0.0
    progress = ScriptProgress()
    progress.follow(step, 1.0 if step else None)
    progress.resume_step = resumed
    with monkeypatch.context() as patch:
        patch.setattr(module.time, "monotonic", lambda: now_s)
        patch.setattr(module, "cpu_time_s", lambda pids: now_s)
        patch.setattr(module, "descendants", lambda but_for: [])
        patch.setattr(module, "_log_bytes", lambda: 0)
        observer = Observer(progress, tmp_path / "log", None, reads=False)
        now_s = 1.0
        observer.poll([])
        before, now_s = observer.signs_of_life, now_s + silent_s
        observer.poll([])
    assert (observer.signs_of_life > before) == lives
