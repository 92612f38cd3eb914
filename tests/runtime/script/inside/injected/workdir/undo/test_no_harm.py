"""A recovery undoes only the run's own last writes, a save wholly or not at all, and keeps what it takes away."""

import ctypes
import io
import itertools
import json
import os
import pickle
import posix
import shutil
import sys
import zipfile
from contextlib import nullcontext
from pathlib import Path

import pytest

from distroml.runtime.script.inside.injected.workdir.undo import outputs, segments
from distroml.runtime.script.inside.injected.workdir.undo.recording import holding
from tests.common.host import small_disk
from tests.runtime.script.inside.injected.workdir.undo.starts import KILLED, Run
from tests.runtime.script.inside.injected.workdir.undo.test_rollback import (
    STEPS,
    append,
    empties_its_log,
    load,
    rotates_and_links,
    save,
    saves_directories_and_loads_them,
)

pytestmark = pytest.mark.integration
MIB = 2**20
PADDING = 100 * " "


def unseen_write(path, data, mode="w"):
    """Write as another program or a native library does."""
    with io.FileIO(path, mode) as file:
        file.write(data.encode())


def reports(start):
    for step in start.steps(STEPS):
        save(start, "ckpt.pt", step)
        if step in (4, 5):
            results = json.loads(Path("results.json").read_text())
            Path("results.json").write_text(json.dumps(results | {f"own {step}": step}) + PADDING)


def run_with_results(place, script):
    run = Run(place, script)
    (run.folder / "results.json").write_text("{}" + PADDING)
    return run


def add_a_result(path="results.json"):
    unseen_write(path, json.dumps(json.loads(Path(path).read_text()) | {"other": 1}) + PADDING)


def resumed(run):
    """Return the files as a restart finds them when its rollback is over."""
    assert run.start("resumed") == KILLED, run.said
    return run.files


# --- only what is provably the run's own ---


def test_a_file_that_another_has_updated_stays_and_the_save_beside_it_goes_back(tmp_path):
    run = run_with_results(tmp_path, reports)
    assert run.start("step 5") == KILLED
    add_a_result(run.folder / "results.json")
    assert "other" in json.loads(resumed(run)["results.json"])
    assert load(run.folder / "ckpt.pt") == 3
    assert "does not undo results.json, since it has been changed" in run.said


def test_an_update_between_two_of_the_runs_own_stays(tmp_path):
    def script(start):
        for step in start.steps(STEPS):
            if step == 5:
                add_a_result()
            if step >= 4:
                Path("results.json").write_text(Path("results.json").read_text() + " ")

    run = run_with_results(tmp_path, script)
    assert run.start("step 5") == KILLED
    assert "other" in json.loads(resumed(run)["results.json"])


def test_a_write_of_the_same_size_in_the_same_tick_is_noticed(tmp_path):
    run = run_with_results(tmp_path, reports)
    assert run.start("step 4") == KILLED
    status = (path := run.folder / "results.json").stat()
    path.write_text(theirs := path.read_text().replace("own", "not"))
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert resumed(run)["results.json"] == theirs.encode()


def test_a_line_that_another_adds_while_the_file_is_open_stays(tmp_path):
    def script(start):
        for step in start.steps(STEPS):
            if step == 4:
                with open("notes.md", "w") as file:
                    print(PADDING, file=file, flush=True)
                    unseen_write("notes.md", "a remark", "a")

    run = Run(tmp_path, script)
    assert run.start("step 4") == KILLED
    assert resumed(run)["notes.md"].endswith(b"a remark")


@pytest.mark.parametrize("probe", ["open(path, 'r+')", "open(path, 'x').close(); os.remove(path)"])
def test_a_file_under_a_name_that_the_run_only_probed_stays(tmp_path, probe):
    def script(start):
        for _ in start.steps(STEPS):
            try:  # noqa: SIM105
                exec(probe, {"os": os, "path": "request.json"})
            except FileNotFoundError:
                pass

    run = Run(tmp_path, script)
    assert run.start("step 5") == KILLED
    (run.folder / "request.json").write_text(PADDING)
    assert resumed(run) == {"request.json": PADDING.encode()}


def test_a_write_without_a_stamp_stays_and_its_predecessor_is_set_aside(tmp_path):
    def script(start):
        for step in start.steps(STEPS):
            with open("weights.bin", "wb", 0) as file:
                file.write(100 * (b"%d" % step))
                start.may_die(f"save {step}")

    run = Run(tmp_path, script)
    assert run.start("save 4") == KILLED
    assert resumed(run) == {"weights.bin": 100 * b"4"}
    assert run.set_aside == {"undone-2/weights.bin": 100 * b"3"}
    assert "does not undo weights.bin, since it cannot be shown" in run.said


@pytest.mark.parametrize(
    "writes",
    [
        "file = open('weights.bin', 'wb'); file.write(data); file.flush()",
        "shutil.copy2(source, 'weights.bin')",
        "os.write(number := os.open('weights.bin', os.O_WRONLY | os.O_CREAT | os.O_TRUNC), data); os.close(number)",
    ],
)
def test_other_ways_to_write_are_proven_too(tmp_path, writes):
    def script(start):
        for step in start.steps(STEPS):
            unseen_write(source := str(tmp_path / "source"), 100 * str(step))
            names = {"os": os, "shutil": shutil, "source": source, "data": 100 * (b"%d" % step)}
            exec(writes, names)
            start.may_die(f"save {step}")

    run = Run(tmp_path, script)
    assert run.start("save 4") == KILLED
    assert resumed(run) == {"weights.bin": 100 * b"3"}


def test_the_entries_of_the_last_release_are_left_alone(tmp_path):
    run = Run(tmp_path, empties_its_log)
    assert run.start("step 5") == KILLED
    (made := run.folder / "ckpt.pt").write_text(PADDING)
    segment = segments.Segment(str(run.folder / ".distroml-undo-run"), 1, 2, "0", 0, 1)
    segment.create()
    Path(segment.path, "changes").write_text(json.dumps([1, 0, str(made), "", 0, 4, False]) + "\n")
    step, variables, saved = pickle.loads(run.snapshot.read_bytes())
    logs = [type(log)(log.end, True, False) for log in saved.logs]
    counts = dict.fromkeys(saved.counts, 8)
    old = type(saved)(saved.moment, logs, "1-0-1", counts, [], [], saved.directory)
    run.snapshot.write_bytes(pickle.dumps((step, variables, old)))
    assert run.finish()["ckpt.pt"] == PADDING.encode()


# --- a save wholly or not at all ---


def rotates(size=0):
    def script(start):
        start.variables.previous = None
        for step in start.steps(STEPS):
            with zipfile.ZipFile(path := f"step-{step}.pt", "w") as archive:
                archive.writestr(zipfile.ZipInfo("step"), str(step))
                archive.writestr(zipfile.ZipInfo("weights"), bytes(size))
            if start.variables.previous:
                os.remove(start.variables.previous)
            start.variables.previous = path

    return script


def renames_directories(start):
    for step in start.steps(STEPS):
        os.mkdir("draft")
        for name in ("model.pt", "optimizer.pt"):
            save(start, f"draft/{name}", step)
        os.rename("draft", f"checkpoint-{step}")
        if step:
            shutil.rmtree(f"checkpoint-{step - 1}")


@pytest.mark.parametrize(
    "script", [rotates(), rotates_and_links, saves_directories_and_loads_them, renames_directories]
)
def test_a_save_whose_predecessor_is_not_held_stays_and_the_script_goes_on(
    tmp_path, monkeypatch, script
):
    expected, run = Run(tmp_path / "calm", script).finish(), Run(tmp_path, script)
    monkeypatch.setattr(holding, "ROOM_FACTOR", 2**60)
    assert run.start("step 5") == KILLED
    before = {path: data for path, data in run.files.items() if "undo" not in path}
    assert resumed(run) == before
    assert "has no earlier version that could come back" in run.said
    assert run.finish() == expected


def test_a_command_may_repeat_a_removal_too(tmp_path, monkeypatch):
    def script(start):
        for step in start.steps(STEPS):
            save(start, f"step-{step}.pt", step)
            assert not step or os.system(f"rm step-{step - 1}.pt") == 0

    monkeypatch.setattr(holding, "ROOM_FACTOR", 2**60)
    assert list(Run(tmp_path, script).finish("step 4")) == ["step-7.pt"]


def test_only_a_removal_that_the_run_has_made_is_excused(tmp_path, monkeypatch):
    def script(start):
        rotates()(start)
        for path in ("step-3.pt", "never.pt"):
            with pytest.raises(FileNotFoundError):
                os.remove(path)

    monkeypatch.setattr(holding, "ROOM_FACTOR", 2**60)
    assert list(Run(tmp_path, script).finish("step 4")) == ["step-7.pt"]


def test_a_flag_cannot_be_made_a_second_time(tmp_path):
    def script(start):
        for step in start.steps(STEPS):
            if step == 4:
                with pytest.raises(FileExistsError) if start.generation > 1 else nullcontext():
                    Path("saved-once").touch(exist_ok=False)

    assert Run(tmp_path, script).finish("step 4") == {"saved-once": b""}


def test_a_save_stays_if_native_code_has_removed_its_predecessor(tmp_path):
    def script(start):
        for step in start.steps(STEPS):
            save(start, f"step-{step}.pt", step)
            ctypes.CDLL(None).unlink(f"step-{step - 1}.pt".encode())

    run = Run(tmp_path, script)
    assert run.start("step 5") == KILLED
    assert list(resumed(run)) == ["step-5.pt"]
    assert "would leave no earlier save behind" in run.said


@pytest.mark.parametrize(
    "natively",
    [
        lambda step: unseen_write(f"checkpoint-{step}/table.parquet", "\0"),
        lambda step: unseen_write("store.h5", f"\0{step}"),
        lambda step: unseen_write("current", f"checkpoint-{step}"),
        lambda step: (posix.symlink(f"checkpoint-{step}", "next"), posix.rename("next", "newest")),
    ],
    ids=["inside", "beside", "note", "link"],
)
def test_a_save_with_a_part_that_no_hook_sees_stays(tmp_path, natively):
    def script(start):
        for step in start.steps(STEPS):
            os.mkdir(f"checkpoint-{step}")
            save(start, f"checkpoint-{step}/model.pt", step)
            natively(step)

    expected, run = Run(tmp_path / "calm", script).finish(), Run(tmp_path, script)
    assert run.start("step 4") == KILLED
    assert "checkpoint-4/model.pt" in resumed(run)
    assert "does not undo checkpoint-4/model.pt" in run.said
    assert run.finish() == expected


def test_a_save_stays_if_another_has_changed_one_of_its_parts(tmp_path):
    def script(start):
        for step in start.steps(STEPS):
            for name in ("model.pt", "optimizer.pt"):
                save(start, name, step)

    run = Run(tmp_path, script)
    assert run.start("step 4") == KILLED
    os.utime(run.folder / "model.pt", (1, 1))
    assert [load(run.folder / name) for name in resumed(run)] == [4, 4]


def test_a_directory_comes_back_with_its_time(tmp_path):
    def script(start):
        for step in start.steps(STEPS):
            if step == 4:
                shutil.rmtree("checkpoint-500")

    run = Run(tmp_path, script)
    (old := run.folder / "checkpoint-500").mkdir()
    (old / "model.pt").write_text(PADDING)
    os.utime(old, (5, 5))
    assert run.start("step 4") == KILLED
    assert ("checkpoint-500/model.pt" in resumed(run), old.stat().st_mtime) == (True, 5)


def whole_saves(folder):
    steps = set()
    for path in folder.rglob("*.pt"):
        if ".distroml" not in str(path.relative_to(folder)) and zipfile.is_zipfile(path):
            steps.add((load(path), ".set-aside" not in path.parts))
    return steps


@pytest.mark.parametrize(
    "script",
    [
        rotates(),
        *(
            pytest.param(one, marks=pytest.mark.slow)
            for one in (rotates_and_links, renames_directories)
        ),
    ],
)
def test_a_death_anywhere_in_a_rollback_leaves_the_newest_save_and_one_in_place(tmp_path, script):
    expected = Run(tmp_path / "calm", script).finish()
    for number in itertools.count():
        run = Run(tmp_path / str(number), script)
        assert (run.start("step 4"), run.start(number, "resumed")) == (KILLED, KILLED)
        saves = whole_saves(run.folder)
        assert max(saves)[0] == 4, number
        assert any(is_in_place for _, is_in_place in saves), number
        if run.has_resumed:
            break
        assert run.finish() == expected, (number, run.said)
    assert number > 20


@pytest.mark.slow
@pytest.mark.parametrize("script", [rotates(), rotates_and_links, renames_directories])
def test_a_death_anywhere_in_the_recording_is_survived(tmp_path, script):
    expected = Run(tmp_path / "calm", script).finish()
    for number in itertools.count():
        run = Run(tmp_path / str(number), script)
        assert run.start("step 2") == KILLED
        assert run.start(number) == KILLED
        if pickle.loads(run.snapshot.read_bytes())[0] == 4:
            break
        assert whole_saves(run.folder), number
        assert run.finish() == expected, (number, run.said)


def test_a_run_that_ends_in_a_save_leaves_the_predecessor(tmp_path):
    def script(start):
        for step in start.steps(STEPS):
            save(start, "ckpt.pt", step)

    run = Run(tmp_path, script)
    assert run.start("save 5") == KILLED
    run.end_launch()
    assert whole_saves(run.folder) == {(4, False)}


# --- what is taken away ---


def test_what_is_taken_away_is_kept_and_named_until_it_is_written_again(tmp_path):
    def script(start):
        for step in start.steps(STEPS):
            save(start, "same.pt", step)
            save(start, "other.pt", 100 * start.generation + step)
            append("train.log", f"{start.generation} {step}")

    run = Run(tmp_path, script)
    assert run.start("step 4") == KILLED
    resumed(run)
    assert "set aside other.pt, same.pt, train.log.from-16 in .set-aside/run/undone-2" in run.said
    assert load(run.folder / ".set-aside/run/undone-2/same.pt") == 4
    run.finish()
    assert sorted(run.set_aside) == ["undone-2/other.pt", "undone-2/train.log.from-16"]
    assert run.set_aside["undone-2/train.log.from-16"] == b"1 4\n"


def test_nothing_is_left_over_if_the_run_repeats_itself(tmp_path):
    run = Run(tmp_path, rotates_and_links)
    run.finish("step 5", "step 7")
    assert not (run.folder / ".set-aside").exists()


def test_a_file_that_another_has_changed_in_a_second_folder_is_not_merged(tmp_path):
    def script(start):
        os.makedirs(folder := f"runs/00{start.generation}")
        start.variables.folder = folder
        Path(folder, "notes.txt").write_text(PADDING)
        if start.generation == 2:
            unseen_write(f"{folder}/notes.txt", "a remark", "a")
        for _ in start.steps(STEPS):
            pass

    assert Run(tmp_path, script).finish("step 5")["runs/002/notes.txt"].endswith(b"a remark")


def test_a_folder_that_the_user_names_is_not_merged(tmp_path):
    def script(start):
        sys.argv = ["train.py", f"--out=runs/00{start.generation}"]
        os.makedirs(folder := f"runs/00{start.generation}")
        start.variables.folder = folder
        for _ in start.steps(STEPS):
            pass

    assert "runs/002" in Run(tmp_path, script).finish("step 5")


# --- logs ---


def appends(start):
    for step in start.steps(STEPS):
        append("results.csv", step)


@pytest.mark.parametrize(("theirs", "lines"), [("", "01234567"), ("b\n", "01234b4567")])
def test_a_later_run_cuts_its_own_lines_and_no_others(tmp_path, theirs, lines):
    run = Run(tmp_path, appends)
    run.state.mkdir()
    assert run.start("step 4") == KILLED
    run.end_launch()
    unseen_write(run.folder / "results.csv", theirs, "a")
    assert run.finish()["results.csv"].decode().split() == list(lines)


def test_a_line_as_long_as_the_runs_own_is_not_taken_for_it(tmp_path):
    run = Run(tmp_path, appends)
    assert run.start("step 4") == KILLED
    (run.folder / "results.csv").write_text("0\n1\n2\n3\nb\n")
    assert b"b" in run.finish()["results.csv"]


def test_a_short_log_that_another_has_replaced_stays(tmp_path):
    def script(start):
        with open("train.log", "w", buffering=1) as log:
            for step in start.steps(STEPS):
                print(step, file=log)

    run = Run(tmp_path, script)
    assert run.start("step 4") == KILLED
    (run.folder / "train.log").write_text("the log of another run\n")
    assert run.finish()["train.log"].startswith(b"the log of another run\n")


def test_a_log_behind_a_link_has_each_line_once(tmp_path):
    def script(start):
        for step in start.steps(STEPS):
            append("out/losses.dat", step)

    run = Run(tmp_path, script)
    (scratch := tmp_path / "scratch").mkdir()
    (run.folder / "out").symlink_to(scratch)
    run.finish("step 5")
    assert (scratch / "losses.dat").read_text().split() == list("01234567")


def test_a_later_run_may_remove_the_saves_that_its_state_still_names(tmp_path):
    run = Run(tmp_path, rotates())
    assert run.start("step 5") == KILLED
    run.end_launch()
    assert list(run.finish()) == ["step-7.pt"]


# --- space and cost ---


@pytest.mark.parametrize("every", [1, 3, 20])
def test_at_most_two_old_versions_of_a_file_are_held(tmp_path, every):
    def script(start):
        for step in start.steps(25):
            save(start, "last.pt", step)
            held = Path().glob(".distroml-undo-run/*/[0-9]*")
            assert len(list(held)) <= 2
        assert list(Path().glob(".distroml-undo-run/*/[0-9]*"))

    Run(tmp_path, script, every).finish()


@pytest.fixture
def tight(tmp_path):
    with small_disk.mounted(tmp_path / "disk", "size=10m") as disk:
        yield disk


def test_a_rotating_script_recovers_on_a_disk_with_room_for_two_saves(tmp_path, tight):
    run = Run(tmp_path, rotates(4 * MIB), folder=tight)
    assert list(run.finish("step 4", "step 7")) == ["step-7.pt"]


@pytest.mark.parametrize("killed_after", [5, 6])
def test_a_save_of_the_lost_steps_leaves_a_tight_disk_for_the_repeated_ones(
    tmp_path, tight, killed_after
):
    def script(start):
        for step in start.steps(8):
            (tight / "next").write_bytes(b"\x80\x02" + bytes(4 * MIB))
            os.rename(tight / "next", tight / f"step-{step}.pt")
            if step:
                os.remove(tight / f"step-{step - 1}.pt")

    run = Run(tmp_path, script, 4)
    run.finish(f"step {killed_after}")
    assert os.listdir(tight) == ["step-7.pt"]
    assert f"step-{killed_after}.pt in {run.folder}/.set-aside" in run.said
    assert not run.set_aside


def test_old_versions_give_way_to_a_write_that_finds_no_room(tmp_path, tight):
    def script(start):
        for step in start.steps(3):
            Path("last.pt").write_bytes(b"\x80\x02" + bytes(MIB))
            if step == 2:
                Path("export.bin").write_bytes(bytes(8 * MIB + MIB // 2))

    assert sorted(Run(tmp_path, script, 1, tight).finish()) == ["export.bin", "last.pt"]


def test_a_crowd_includes_the_folders_of_later_evaluations():
    crowds = outputs.Crowds()
    for number in range(outputs.MAX_FOLLOWED_ALIKE + 1):
        crowds.add(f"/run/samples/100/{number}.png", None)
    paths = "samples/200/0.png", "samples/200/0.json", "plots/200/0.png"
    assert [crowds.includes(f"/run/{path}") for path in paths] == [True, False, False]


def test_many_small_files_are_left_alone(tmp_path):
    def script(start):
        os.makedirs("samples", exist_ok=True)
        for step in start.steps(STEPS):
            for number in range(200 * (step == 4)):
                Path(f"samples/{number}.png").write_text(PADDING)
            save(start, "samples/last.pt", step)

    run = Run(tmp_path, script)
    assert run.start("step 4") == KILLED
    recorded = "".join(path.read_text() for path in run.folder.glob(".distroml*/*/changes"))
    assert recorded.count(".png") == outputs.MAX_FOLLOWED_ALIKE
    assert len(resumed(run)) == 202
    assert (load(run.folder / "samples/last.pt"), run.warnings) == (3, [])
