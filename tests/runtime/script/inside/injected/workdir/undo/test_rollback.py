"""After a resume from memory, a script's files are those of an undisturbed run, and nobody else's are touched."""

import glob
import gzip
import io
import itertools
import json
import logging
import os
import shutil
import zipfile
from pathlib import Path

import pytest

from distroml.runtime.script.inside.injected.workdir.undo.recording import holding
from tests.runtime.script.inside.injected.workdir.undo.starts import FAILED, KILLED, Run

pytestmark = pytest.mark.integration
STEPS = 8


def append(path, text):
    with open(path, "a") as file:
        file.write(f"{text}\n")


def save(start, path, step):
    """Write an archive in two halves, as ``torch.save`` does."""
    with zipfile.ZipFile(buffer := io.BytesIO(), "w") as archive:
        archive.writestr(zipfile.ZipInfo("step"), str(step))
    data = buffer.getvalue()
    with open(path, "wb", 0) as file:
        file.write(data[:60])
        start.may_die(f"save {step}")
        file.write(data[60:])


def load(path):
    with zipfile.ZipFile(path) as archive:
        return int(archive.read("step"))


def logger_in(path):
    logger = logging.Logger("script")
    logger.addHandler(logging.FileHandler(path))
    return logger


def empties_its_log(start):
    Path("main.log").write_text("arguments\n")
    for step in start.steps(STEPS):
        append("main.log", step)


def keeps_logs_open(start):
    logger = logger_in("train.log")
    logger.warning("starting")
    with open("losses", "w") as losses, gzip.GzipFile("steps.gz", "wb", mtime=0) as packed:
        losses.write("loss\n")
        for step in start.steps(STEPS):
            logger.warning(step)
            losses.write(f"{step}\n")
            packed.write(b"%d\n" % step)
    Path("steps.gz").write_bytes(gzip.decompress(Path("steps.gz").read_bytes()))


def writes_a_header_if_the_file_is_missing(start):
    append("notes.txt", "starting")
    for step in start.steps(STEPS):
        if step >= 4:
            if not os.path.exists("summary.csv"):
                append("summary.csv", "step")
            append("summary.csv", step)
            append("notes.txt", step)


def takes_the_next_free_folder(start):
    own = start.variables
    own.folder = f"results/{len(glob.glob('results/*')):03d}-model"
    os.makedirs(f"{own.folder}/checkpoints")
    Path(own.folder, "args.yaml").write_text(f"folder: {own.folder}")
    logger, unreachable = logger_in(f"{own.folder}/log.txt"), own.folder
    logger.warning("created")
    for step in start.steps(STEPS):
        logger.warning(step)
        save(start, f"{own.folder}/checkpoints/{step}.pt", step)
        os.makedirs(f"{unreachable}/samples/{step}")
        Path(unreachable, f"samples/{step}/image").write_text(100 * "x")


def works_in_a_dated_folder(start):
    os.makedirs(folder := f"outputs/2027-01-02/07-00-0{start.generation}")
    os.chdir(folder)
    logger = logger_in(f"train-{start.generation}.log")
    for step in start.steps(STEPS):
        logger.warning(step)
        save(start, "last.pt", step)


def rotates_and_links(start):
    kept = start.variables.kept = []
    for step in start.steps(STEPS):
        kept = start.variables.kept
        save(start, f"tmp-{os.getpid()}.pt", step)
        if os.path.exists("last.pt"):
            os.rename("last.pt", "previous.pt")
        os.rename(f"tmp-{os.getpid()}.pt", "last.pt")
        os.link("last.pt", f"step-{step}.pt")
        kept.append(f"step-{step}.pt")
        if len(kept) > 2:
            os.remove(kept.pop(0))
        if step in (1, 4):
            shutil.copyfile("last.pt", "best.pt")
        Path("newest").unlink(missing_ok=True)
        os.symlink(kept[-1], "newest")


def saves_directories_and_loads_them(start):
    for folder in sorted(glob.glob("checkpoint-*"))[-1:]:
        load(f"{folder}/model.pt")
    for step in start.steps(STEPS):
        os.mkdir(f"checkpoint-{step}")
        Path(f"checkpoint-{step}/state.json").write_text(json.dumps({"step": step}))
        save(start, f"checkpoint-{step}/model.pt", step)
        if step:
            shutil.rmtree(f"checkpoint-{step - 1}")


def overwrites_and_loads_its_save(start):
    if os.path.exists("ckpt.pt"):
        load("ckpt.pt")
    for step in start.steps(STEPS):
        if step:
            append("steps.jsonl", load("ckpt.pt"))
        save(start, "ckpt.pt", step)


def saves_its_initial_weights(start):
    shutil.rmtree("out", ignore_errors=True)
    os.mkdir("out")
    for name in ("best.pt", "out/initial.pt"):
        save(start, name, -1)
    for step in start.steps(STEPS):
        save(start, f"out/{step}.pt", step)
        if step == 2:
            save(start, "best.pt", step)
            os.remove("out/initial.pt")


def archives_its_folder(start):
    if os.path.exists("out/first"):
        shutil.move("out/first", f"out/first_archived_2027010{start.generation}")
    os.makedirs("out/first/models")
    Path("out/first/options.yml").write_text(100 * "x")
    logger = logger_in(f"out/first/train_2027010{start.generation}.log")
    logger.warning("begun")
    for step in start.steps(STEPS):
        logger.warning(step)
        append("out/first/losses.csv", step)
        save(start, f"out/first/models/{step}.pt", step)


def clears_its_folder(start):
    shutil.rmtree("out", ignore_errors=True)
    os.mkdir("out")
    logger = logger_in(f"out/2027010{start.generation}.log")
    for step in start.steps(STEPS):
        logger.warning(step)
        save(start, f"out/{step}.pt", step)


def numbers_all_folders_but_the_first(start):
    own, names = start.variables, (f"runs/train{number or ''}" for number in (0, 2, 3, 4, 5))
    own.folder = folder = next(name for name in names if not os.path.exists(name))
    os.makedirs(f"{folder}/weights")
    Path(folder, "args.yaml").write_text(f"folder: {folder}")
    for step in start.steps(STEPS):
        table = f"{folder}/results.csv"
        with open(table, "a" if os.path.exists(table) else "w") as file:
            print(step, file=file)
        save(start, f"{own.folder}/weights/last.pt", step)


HABITS = [
    empties_its_log,
    keeps_logs_open,
    writes_a_header_if_the_file_is_missing,
    takes_the_next_free_folder,
    works_in_a_dated_folder,
    rotates_and_links,
    saves_directories_and_loads_them,
    overwrites_and_loads_its_save,
    saves_its_initial_weights,
    archives_its_folder,
    clears_its_folder,
    numbers_all_folders_but_the_first,
]


@pytest.mark.parametrize("script", HABITS)
def test_kills_in_a_step_a_setup_and_a_save_leave_no_trace(tmp_path, script):
    expected, run = Run(tmp_path / "calm", script).finish(), Run(tmp_path, script)
    last = "step 7" if script in HABITS[:3] else "save 7"
    assert run.finish("step 5", "setup", last) == expected
    assert run.warnings == []


@pytest.mark.slow
@pytest.mark.parametrize("script", HABITS)
def test_a_kill_before_any_file_operation_of_a_restart_is_repaired(tmp_path, script):
    expected = Run(tmp_path / "calm", script).finish()
    for number in itertools.count():
        run = Run(tmp_path / str(number), script)
        assert run.start("step 5") == KILLED
        if (code := run.start(number)) == 0:
            break
        assert code == KILLED, run.said
        if (code := run.start()) == FAILED:  # on a save that lacks a file
            code = run.start()
        assert (code, run.files) == (0, expected), (number, run.said)
    assert number > 20


@pytest.mark.parametrize("script", [writes_a_header_if_the_file_is_missing, rotates_and_links])
def test_files_go_back_to_the_last_snapshot_when_later_ones_fail(tmp_path, script):
    expected, run = Run(tmp_path / "calm", script).finish(), Run(tmp_path, script)
    run.failing = range(3, STEPS + 1)
    assert run.finish("step 6", "step 7") == expected
    assert run.warnings == []


def test_old_versions_do_not_pile_up_while_snapshots_fail(tmp_path):
    run = Run(tmp_path, overwrites_and_loads_its_save)
    run.failing = range(3, STEPS + 1)
    assert run.start("step 7") == KILLED
    saves = [path for path, data in run.files.items() if data and data[:2] == b"PK"]
    assert sorted(load(run.folder / path) for path in saves) == [1, 6, 7]


def test_the_lines_of_another_program_are_never_cut_off(tmp_path):
    run = Run(tmp_path, empties_its_log)
    assert run.start("step 4") == KILLED
    append(run.folder / "main.log", "the line of another run")
    assert run.finish()["main.log"].decode().split("\n")[4:8] == [
        "3",
        "4",
        "the line of another run",
        "4",
    ]
    assert "main.log may get the lines of the repeated steps twice" in run.said


def test_a_log_that_a_lost_host_wrote_is_cut(tmp_path, monkeypatch):
    monkeypatch.setenv("GROUP_WORLD_SIZE", "2")
    expected, run = Run(tmp_path / "calm", empties_its_log).finish(), Run(tmp_path, empties_its_log)
    assert run.start("step 5") == KILLED
    shutil.rmtree(run.directory / "keeping")
    assert run.finish() == expected


def test_a_new_folder_with_a_file_of_unknown_origin_stays(tmp_path):
    run = Run(tmp_path, takes_the_next_free_folder)
    assert (run.start("step 5"), run.start("setup")) == (KILLED, KILLED)
    (run.folder / "results/001-model/mine").write_text("by hand")
    assert [path for path in sorted(run.finish()) if "/00" in path and "/000" not in path] == [
        "results/001-model",
        "results/001-model/mine",
    ]
    assert "results/001-model stays beside results/000-model" in run.said


def test_a_cache_in_a_new_folder_keeps_working(tmp_path):
    def script(start):
        folder = start.variables.folder = f"results/{start.generation:03d}-model"
        os.makedirs(cache := f"{folder}/torchinductor_user")
        for step in start.steps(STEPS):
            Path(cache, "draft").write_text(100 * "x")
            os.rename(f"{cache}/draft", f"{cache}/{step}")

    assert "results/002-model/torchinductor_user/7" in Run(tmp_path, script).finish("step 5")


def test_flags_and_the_caches_of_a_setup_stay(tmp_path):
    def script(start):
        Path("starts").write_text(str(start.generation))
        if not os.path.exists("tokens.npy"):
            Path("tokens.npy").write_text(100 * "x")
        for step in start.steps(STEPS):
            if step == 4 and not os.path.exists("tried"):
                Path("tried").write_text(str(start.generation))

    run = Run(tmp_path, script)
    assert run.start("step 5") == KILLED
    (run.folder / "tokens.npy").unlink()
    assert run.finish() == {"starts": b"2", "tried": b"1", "tokens.npy": 100 * b"x"}


def test_without_a_snapshot_the_files_stay_as_the_script_leaves_them(tmp_path):
    def script(start):
        append("train.log", "starting")
        os.mkdir(f"run-{start.generation}")
        for step in start.steps(STEPS if start.generation == 1 else 0):
            save(start, "ckpt.pt", step)

    run = Run(tmp_path, script)
    assert run.start("step 5") == KILLED
    run.snapshot.unlink()
    files = run.finish()
    assert sorted(files) == ["ckpt.pt", "run-1", "run-2", "train.log"]
    assert (load(run.folder / "ckpt.pt"), files["train.log"]) == (5, b"starting\nstarting\n")


def test_the_whole_files_of_an_interrupted_save_are_set_aside_if_the_snapshot_is_lost(tmp_path):
    def script(start):
        for step in start.steps(STEPS if start.generation == 1 else 0):
            save(start, "model.pt", step + 100)
            save(start, "optimizer.pt", step)

    run = Run(tmp_path, script)
    assert run.start("save 5") == KILLED
    run.snapshot.unlink()
    saves = {path: load(run.folder / path) for path in run.finish() if path.endswith(".pt")}
    assert saves == {"model.pt": 104, "optimizer.pt": 4}
    assert load(run.folder / ".set-aside/run/undone-2/model.pt") == 105


def test_a_start_that_fails_does_not_undo_a_save_before_the_snapshot(tmp_path):
    def script(start):
        assert start.generation != 2
        for step in start.steps(STEPS):
            if step == 3:
                save(start, "ckpt.pt", step)

    run = Run(tmp_path, script)
    assert (run.start("step 4"), run.start()) == (KILLED, FAILED)
    assert list(run.finish()) == ["ckpt.pt"]


def test_old_versions_are_freed_after_two_snapshots(tmp_path):
    def script(start):
        for step in start.steps(STEPS):
            if step < 3:
                save(start, "ckpt.pt", step)

    run = Run(tmp_path, script)
    assert run.start("step 6") == KILLED
    assert list(run.files) == ["ckpt.pt"]


def test_no_old_version_is_held_on_a_disk_without_room(tmp_path, monkeypatch):
    monkeypatch.setattr(holding, "ROOM_FACTOR", 2**60)
    run = Run(tmp_path, overwrites_and_loads_its_save)
    assert run.start("step 5") == KILLED
    assert [path for path, data in run.files.items() if data and data[:2] == b"PK"] == ["ckpt.pt"]


def test_a_script_that_takes_every_entry_for_a_save_does_not_see_the_undo_log(tmp_path):
    def script(start):
        for step in start.steps(STEPS):
            save(start, f"{step}.pt", step)
            assert [entry.name for entry in os.scandir()] == os.listdir()
            for name in sorted(os.listdir(), key=lambda name: int(name[:-3]))[:-1]:
                os.remove(name)

    assert list(Run(tmp_path, script).finish("step 5")) == ["7.pt"]


def test_only_what_a_variable_names_is_taken_for_a_second_folder(tmp_path):
    def script(start):
        start.variables.number = f"00{start.generation - 1}"
        os.makedirs(f"runs/model-{start.variables.number}")
        for name in ("shard-000.npy", "shard-001.npy")[: 2 * (start.generation - 1)]:
            Path(name).write_text(100 * "x")
        for _ in start.steps(STEPS):
            pass

    files = Run(tmp_path, script).finish("step 5")
    assert sorted(files) == ["runs", "runs/model-000", "shard-000.npy", "shard-001.npy"]


def test_a_file_outside_of_the_folder_that_is_no_log_loses_nothing(tmp_path):
    def script(start):
        with open("../values", "w", buffering=1) as file:
            for step in start.steps(STEPS):
                file.write(f"{step:050}\n")

    Run(tmp_path, script).finish("step 4")
    assert list(map(int, (tmp_path / "values").read_text().split())) == [0, 1, 2, 3, 4, 4, 5, 6, 7]


def test_a_record_that_is_not_written_with_open_keeps_the_repeated_steps(tmp_path):
    def note(text):
        with io.FileIO("record.jsonl", "a") as file:
            file.write(b"%s " % str(text).encode())

    def script(start):
        note("start")
        for step in start.steps(4):
            note(step)

    run = Run(tmp_path, script)
    assert (run.finish("step 2"), run.said) == ({"record.jsonl": b"start 0 1 2 start 2 3 "}, "")
