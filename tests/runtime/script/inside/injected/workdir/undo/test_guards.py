"""A second setup gets past a script's guard of its output folder, and only the run's own files are hidden from it."""

import glob
import itertools
import os
import shutil
import time
from pathlib import Path

import pytest

from distroml.runtime.script.inside.injected.workdir.undo.recording import holding, ownership
from tests.runtime.script.inside.injected.workdir.undo.starts import FAILED, KILLED, Run
from tests.runtime.script.inside.injected.workdir.undo.test_continuing import stopped
from tests.runtime.script.inside.injected.workdir.undo.test_rollback import (
    STEPS,
    append,
    load,
    logger_in,
    save,
)

pytestmark = pytest.mark.integration


@pytest.fixture(params=["by each", "by one for all"])
def however_read(request, monkeypatch):
    if request.param == "by one for all":
        monkeypatch.setattr(ownership, "MAX_READ_BY_EACH", 0)


def wants_no_folder():
    assert not (os.path.exists("runs/out"))
    assert not (os.access("runs/out", os.F_OK))
    os.makedirs("runs/out")
    assert os.path.isdir("runs/out")


def makes_a_new_folder():
    Path("runs/out").mkdir(parents=True)


def wants_an_empty_folder():
    os.makedirs("runs/out", exist_ok=True)
    assert not (os.listdir("runs/out"))
    assert not (any(os.scandir(b"runs/out")))
    assert not (any(Path("runs/out").iterdir()))
    assert not (any(Path("runs").rglob("*.pt")))


def wants_no_save():
    assert not (glob.glob("runs/out/*/*.pt"))
    assert not (Path("runs/out/last.pt").is_file())
    os.makedirs("runs/out", exist_ok=True)


def renames_a_draft():
    os.makedirs("runs/draft")
    os.rename("runs/draft", "runs/out")


def guarded_by(guard, samples=0):
    def script(start):
        guard()
        with open("runs/out/options.json", "x") as file:
            file.write(100 * "x")
        if not os.path.exists("runs/out/last.pt"):
            save(start, "runs/out/last.pt", -1)
        logger = logger_in("runs/out/train.log")
        logger.warning("begun")
        for step in start.steps(STEPS):
            logger.warning(step)
            append("runs/out/losses.csv", load("runs/out/last.pt"))
            os.mkdir(f"runs/out/tmp-{step}")
            save(start, f"runs/out/tmp-{step}/model.pt", step)
            os.rename(f"runs/out/tmp-{step}", f"runs/out/step-{step}")
            save(start, "runs/out/last.pt", step)
            for number in range(samples):
                Path(f"runs/out/sample-{step}-{number}.png").write_text(100 * "x")

    return script


GUARDS = [
    wants_no_folder,
    makes_a_new_folder,
    wants_an_empty_folder,
    wants_no_save,
    renames_a_draft,
]


@pytest.mark.parametrize("guard", GUARDS)
@pytest.mark.usefixtures("however_read")
def test_a_second_setup_gets_past_the_guard_and_leaves_no_trace(tmp_path, guard):
    script = guarded_by(guard)
    expected, run = Run(tmp_path / "calm", script).finish(), Run(tmp_path, script)
    assert (run.start("step 3"), run.start()) == (KILLED, FAILED)
    run.hides_files = True
    assert run.finish("setup", "save 6") == expected
    assert [line for line in run.warnings if line.startswith("distroml")] == []


@pytest.mark.usefixtures("however_read")
def test_files_whose_writes_are_sampled_are_hidden_too(tmp_path):
    script = guarded_by(wants_no_folder, samples=100)
    expected, run = Run(tmp_path / "calm", script).finish(), Run(tmp_path, script)
    run.hides_files = True
    assert run.finish("step 5") == expected


def test_the_lists_of_a_lost_host_serve_the_others(tmp_path, monkeypatch):
    monkeypatch.setenv("GROUP_WORLD_SIZE", "2")
    script = guarded_by(wants_no_folder)
    expected, run = Run(tmp_path / "calm", script).finish(), Run(tmp_path, script)
    assert run.start("step 5") == KILLED
    shutil.rmtree(run.directory / "keeping")
    run.hides_files = True
    assert run.finish() == expected


@pytest.mark.slow
def test_a_kill_before_any_file_operation_of_a_second_setup_is_repaired(tmp_path):
    script = guarded_by(wants_no_folder)
    expected = Run(tmp_path / "calm", script).finish()
    for number in itertools.count():
        run = Run(tmp_path / str(number), script)
        run.hides_files = True
        assert run.start("step 5") == KILLED
        assert run.start(number) == KILLED, run.said
        if run.has_resumed:
            break
        assert run.finish() == expected, (number, run.said)
    assert number > 20


@pytest.mark.usefixtures("however_read")
def test_older_files_and_those_of_others_stay_visible(tmp_path):
    def script(start):
        print("sees", *sorted(glob.glob("*") + glob.glob("*/*")))
        for folder in ("old", "shared", "own"):
            os.makedirs(folder, exist_ok=True)
        for step in start.steps(STEPS):
            for path in ("old/best.pt", "old/last.pt", "shared/last.pt", "own/last.pt"):
                save(start, path, step)

    run = Run(tmp_path, script)
    (run.folder / "old").mkdir()
    (run.folder / "old/best.pt").write_text("of last week")
    assert run.start("step 5") == KILLED
    (run.folder / "shared/notes").write_text("by hand")
    run.hides_files = True
    assert run.finish()["shared/notes"] == b"by hand"
    assert "sees old old/best.pt shared shared/notes\n" in run.said
    assert "shared/notes and its folder are not hidden" in run.said


def test_a_folder_that_another_has_written_since_its_survey_does_not_give_way(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(ownership, "MAX_READ_BY_EACH", 0)

    def guard():
        assert not os.path.exists("runs/out")
        os.system("[ ! -d runs/out ] || echo by hand > runs/out/step-1/notes")
        renames_a_draft()

    run = Run(tmp_path, guarded_by(guard))
    run.hides_files = True
    assert (run.start("step 5"), run.start()) == (KILLED, FAILED)
    assert run.files["runs/out/step-1/notes"] == b"by hand\n"


def test_a_hidden_save_that_cannot_be_held_is_set_aside(tmp_path, monkeypatch):
    monkeypatch.setattr(holding, "ROOM_FACTOR", 2**60)
    run = Run(tmp_path, guarded_by(wants_no_folder))
    run.hides_files = True
    assert (run.start("step 4"), run.start("setup")) == (KILLED, KILLED)
    assert load(run.folder / ".set-aside/run/undone-2/runs/out/last.pt") == 4


@pytest.mark.usefixtures("however_read")
def test_a_chain_of_continued_runs_gets_past_the_guard(tmp_path):
    def script(start):
        wants_no_folder()
        for step in start.steps(STEPS):
            save(start, f"runs/out/{step}.pt", step)

    run = stopped(tmp_path, script, "step 1", every=1)
    run.hides_files = True
    for step in range(2, STEPS):
        run.end_launch()
        assert run.start(f"step {step}") == KILLED, run.said
    assert run.finish() == Run(tmp_path / "calm", script).finish()


@pytest.mark.usefixtures("however_read")
def test_a_continued_run_is_refused_a_folder_that_another_has_written_since(tmp_path):
    run = stopped(tmp_path, guarded_by(wants_no_folder))
    run.end_launch()
    (other := run.folder / "runs/out/last.pt").write_text("of another run")
    os.utime(other, (time.time() + 60,) * 2)
    run.hides_files = True
    assert (run.start(), other.read_text()) == (FAILED, "of another run")
