"""Which stored file is a script's newest save, and of which step."""

import pytest

from distroml.model.layout.obstacles import Obstacle
from distroml.model.layout.script_facts import StoredSave
from distroml.runtime.script.worker.progress import pipe
from distroml.runtime.script.worker.progress.tracker import ScriptProgress
from distroml.runtime.workspace.workdir.backup.stored import StoredFile
from distroml.runtime.workspace.workdir.detection.names import suggests_state


@pytest.mark.parametrize(
    ("path", "modified_ns", "expected"),
    [
        ("last.ckpt", 50, StoredSave(50, None)),  # of an earlier start
        ("pretrained/model.safetensors", 150, None),
        ("last.ckpt", 350, StoredSave(350, 1)),  # the next save is not stored yet
        ("last.ckpt", 450, StoredSave(450, None)),  # written in the background
        ("last.ckpt", 550, StoredSave(550, 2)),
        ("checkpoints/sample.png", 550, None),
        ("results.json", 550, None),
        ("anything", 555, StoredSave(555, 2)),
    ],
)
def test_a_file_is_of_the_step_in_which_it_was_saved(path, modified_ns, expected):
    progress = ScriptProgress()
    progress.save_times.start(100)
    progress.apply_messages(
        [pipe.Trains(200, False), pipe.Stepped(1.0), pipe.SaveBegins(300, None)], 0.0
    )
    progress.apply_messages(
        [pipe.SaveEnds(400), pipe.Stepped(2.0), pipe.SaveBegins(500, None)], 0.0
    )
    progress.apply_messages([pipe.Saved(555)], 0.0)
    stored = [StoredFile(modified_ns, suggests_state(path))]
    assert progress.save_times.newest(stored, progress.saves) == expected


@pytest.mark.parametrize(
    ("modified_s", "expected"),
    [(10, None), (19, StoredSave(19 * 10**9, None)), (20, StoredSave(20 * 10**9, 40))],
)
def test_a_time_that_is_cut_to_whole_seconds_still_fits(modified_s, expected):
    times, tenth_ns = ScriptProgress().save_times, 10**8
    times.start(102 * tenth_ns)
    times.first_step(108 * tenth_ns)
    times.begin(203 * tenth_ns, 40)
    times.end(205 * tenth_ns)
    assert times.newest([StoredFile(modified_s * 10**9, True)], {}) == expected


def test_steps_are_counted_on_from_where_a_loop_fell_back():
    progress = ScriptProgress()
    progress.follow(7, 1.0)
    progress.apply_messages(
        [pipe.FallsBack(Obstacle("why"), 9), pipe.Stepped(2.0), pipe.Saved(555)], 2.0
    )
    assert progress.saves == {555: 10}
