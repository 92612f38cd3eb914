"""A run that continues from a kept state touches nothing of another start's, and keeps what its user has changed."""

import os
import shutil
from pathlib import Path

import pytest

from tests.runtime.script.inside.injected.workdir.undo.starts import KILLED, Run
from tests.runtime.script.inside.injected.workdir.undo.test_no_harm import PADDING, unseen_write
from tests.runtime.script.inside.injected.workdir.undo.test_rollback import (
    STEPS,
    append,
    load,
    logger_in,
    save,
)

pytestmark = pytest.mark.integration
ALL = list("01234567")


def stopped(place, script, kill="step 4", every=2):
    run = Run(place, script, every)
    run.state.mkdir()
    assert run.start(kill) == KILLED, run.said
    return run


def contents(folder, but=None):
    paths = (path for path in folder.rglob("*") if not (but and path.is_relative_to(but)))
    return {path: path.is_file() and path.read_bytes() for path in paths}


def trains_into(*folders):
    """Return a script whose starts use these folders, and then the last."""

    def script(start):
        own = start.variables
        own.out, own.kept = os.path.abspath(folders[: start.generation][-1]), []
        os.makedirs(own.out, exist_ok=True)
        Path(own.out, "options.json").write_text(own.out + PADDING)
        with open(f"{own.out}/train.log", "w", buffering=1) as log:
            for step in start.steps(STEPS):
                print(step, file=log)
                append(f"{own.out}/losses.csv", step)
                own.kept.append(f"{own.out}/step-{step}.pt")
                save(start, own.kept[-1], step)
                save(start, f"{own.out}/last.pt", 100 * start.generation + step)
                if len(own.kept) > 3:
                    os.remove(own.kept.pop(0))

    return script


# --- other starts ---


@pytest.mark.parametrize(("old", "new"), [("a", "b"), ("a", "a/copy"), ("a/inner", "a")])
def test_a_copy_continues_its_own_logs_and_leaves_the_original(tmp_path, old, new):
    old, new = tmp_path / old, tmp_path / new
    run = Run(tmp_path, trains_into("out"), folder=old)
    run.state.mkdir()
    assert run.start("step 4") == KILLED
    run.end_launch("out", moved={str(old): str(new)})
    before = contents(old)
    shutil.copytree(old / "out", new / "out")
    run.folder = new
    files = run.finish()
    assert (
        files["out/train.log"].decode().split() == files["out/losses.csv"].decode().split() == ALL
    )
    assert contents(old, but=new if new.is_relative_to(old) else None) == before


def test_an_open_log_is_not_cut_if_the_changed_script_has_none_in_its_folder(tmp_path):
    run = stopped(tmp_path, trains_into("logs", "long/logs"), kill="step 5")
    run.end_launch("out", is_changed=True)
    before = (run.folder / "logs/train.log").read_text()
    run.finish()
    assert (run.folder / "logs/train.log").read_text() == before


@pytest.mark.parametrize("later", ["nothing", "restart", "continuation"])
def test_a_folder_that_the_user_has_left_stays_as_it_is(tmp_path, later):
    run = stopped(tmp_path, trains_into("runs/1", "runs/2"))
    short, long = run.folder / "runs/1", run.folder / "runs/2"
    run.end_launch("out", left={str(short)}, named={str(long)}, is_changed=True)
    before = contents(short)
    if later != "nothing":
        assert run.start("resumed") == KILLED
    if later == "continuation":
        run.end_launch()
    files = run.finish()
    assert contents(short) == before
    assert files["runs/2/train.log"].decode().split() == ALL[4:]
    assert sorted(path.name for path in long.glob("step*")) == [f"step-{n}.pt" for n in "567"]
    assert run.said.count("Such files stay") == 1


def test_a_folder_with_a_changed_number_is_not_taken_for_a_dated_one(tmp_path):
    def script(start):
        os.makedirs(f"seed-{start.generation}")
        os.makedirs(dated := f"2027-01-0{start.generation}/07-00-0{start.generation}")
        loggers = [logger_in(f"seed-{start.generation}/seed.log"), logger_in(f"{dated}/dated.log")]
        for step in start.steps(STEPS):
            for logger in loggers:
                logger.warning(step)

    run = stopped(tmp_path, script)
    run.end_launch(is_changed=True)
    files = run.finish()
    assert files["seed-2/seed.log"].decode().split() == ALL[4:]
    assert files["2027-01-01/07-00-01/dated.log"].decode().split() == ALL


def test_a_branch_at_the_same_paths_loses_nothing_of_the_original(tmp_path):
    run = stopped(tmp_path, trains_into("out"))
    run.end_launch(is_branch=True, is_changed=True)
    before = run.files
    files = run.finish("step 5")
    assert all(files[name].startswith(before[name]) for name in ("out/train.log", "out/losses.csv"))
    assert {"out/step-2.pt", "out/step-3.pt"} <= files.keys()
    assert [*map(load, run.folder.glob(".set-aside/*/replaced/out/last.pt"))] == [104]
    assert "out/train.log also has the lines" in run.said
    assert "replaces or moves" in run.said


def test_a_script_that_counts_its_saves_gets_rid_of_anothers_in_the_end(tmp_path):
    def script(start):
        for step in start.steps(STEPS):
            save(start, f"step-{step}.pt", step)
            for _ in range(5):
                if len(saves := sorted(Path().glob("step-*"))) > 1:
                    saves[0].unlink()

    run = stopped(tmp_path, script, "step 3", every=1)
    run.end_launch(is_branch=True)
    assert list(run.finish()) == ["step-7.pt"]
    assert [*map(load, run.folder.glob(".set-aside/*/replaced/*"))] == [3]


@pytest.mark.parametrize("mode", ["w", "r+"])
@pytest.mark.parametrize(("theirs", "lines"), [("", "01234567"), ("b\n", "01234b4567")])
def test_an_open_log_loses_only_the_runs_own_lines(tmp_path, mode, theirs, lines):
    def script(start):
        Path("table.csv").touch()
        with open("table.csv", mode, buffering=1) as table:
            table.seek(0, os.SEEK_END)
            for step in start.steps(STEPS):
                print(step, file=table)

    run = stopped(tmp_path, script, "step 3", every=3)
    assert run.start("step 4") == KILLED  # a recovery between the state and the end
    run.end_launch()
    unseen_write(run.folder / "table.csv", theirs, "a")
    expected = list(lines.replace("b", "b3"))
    assert run.finish()["table.csv"].decode().split() == expected


@pytest.mark.parametrize("kills", [("step 3", "step 5"), ("step 4", "cut")])
def test_a_neighbours_lines_are_not_taken_for_equal_ones_of_an_earlier_run(tmp_path, kills):
    def script(start):
        for step in start.steps(STEPS):
            append("table.csv", step)

    run = stopped(tmp_path, script, kills[0])
    run.end_launch()
    state = run.snapshot.read_bytes()
    assert run.start("resumed" if kills[1] == "cut" else "step 4") == KILLED
    if kills[1] == "cut":
        run.snapshot.write_bytes(state)
    run.end_launch()
    theirs = "4\n" if kills[1] == "cut" else "0\n1\n4\n"
    if kills[1] != "cut":
        os.truncate(run.folder / "table.csv", 8)
    unseen_write(run.folder / "table.csv", theirs, "a")
    assert run.finish()["table.csv"].decode().split() == [*"0123", *theirs.split(), *"4567"]


# --- what the setup writes ---


@pytest.mark.parametrize("is_dated", [False, True])
def test_a_changed_setup_keeps_its_files_unless_training_has_changed_them(tmp_path, is_dated):
    def script(start):
        own = start.variables
        os.makedirs(out := f"2027-01-0{start.generation if is_dated else 1}", exist_ok=True)
        own.out = out
        for name in ("options.json", "metrics.json", "native.json"):
            Path(out, name).write_text(f"setup {start.generation}{PADDING}")
        for name in ("data.pt", "best.pt"):
            save(start, f"{out}/{name}", -start.generation)
        for step in start.steps(STEPS):
            if step == 1:
                Path(own.out, "metrics.json").write_text(f"trained{PADDING}")
                unseen_write(f"{own.out}/native.json", f"trained{PADDING}")
                save(start, f"{own.out}/best.pt", step)

    run = stopped(tmp_path, script)
    run.end_launch(is_changed=True)
    assert run.start("step 6") == KILLED
    run.end_launch(is_changed=True)
    run.finish()
    out = run.folder / "2027-01-01"
    texts = [
        (out / f"{name}.json").read_text().strip() for name in ("options", "metrics", "native")
    ]
    assert texts == ["setup 3", "trained", "trained"]
    assert (load(out / "data.pt"), load(out / "best.pt")) == (-3, 1)


def sets_up(start):
    own = start.variables
    own.out = f"runs/2027-01-0{start.generation}"
    os.makedirs(f"{own.out}/samples")
    Path(own.out, "options.json").write_text(PADDING)
    Path("main.log").write_text("arguments\n")
    append("starts", "starting")
    logger = logger_in(f"{own.out}/train.log")
    logger.warning("created")
    if start.generation > 1:
        Path("empty").touch()
        append("new.log", "starting")
        os.makedirs("cache", exist_ok=True)
        Path("cache/data.bin").write_bytes(bytes(2**21))
        Path("cache/done").touch()
    for step in start.steps(STEPS):
        append("main.log", step)
        logger.warning(step)


@pytest.mark.parametrize("has_trial", [False, True])
def test_a_refusal_leaves_only_caches(tmp_path, has_trial):
    run = stopped(tmp_path, sets_up)
    run.end_launch()
    before, state = run.files, contents(run.state)
    for kill in ["setup"] * has_trial + ["refusal"]:
        assert run.start(kill) == KILLED, run.said
    run.end_launch()
    files = run.files
    assert {name: files[name] for name in files if not name.startswith("cache")} == before
    assert "cache/done" in files
    assert not (run.folder / ".set-aside").exists()
    assert contents(run.state) == state


@pytest.mark.parametrize("end", ["generation", "run", "host"])
def test_a_start_that_dies_in_its_setup_loses_nothing(tmp_path, end):
    run = stopped(tmp_path, sets_up)
    run.end_launch()
    assert run.start("setup") == KILLED
    if end != "generation":
        run.end_launch(cleans_up=end == "run")
    files = run.finish()
    assert files["main.log"].decode().split() == ["arguments", *ALL]
    assert files["runs/2027-01-01/train.log"].decode().split() == ["created", *ALL]
    assert not any(name.startswith(".distroml") for name in files)
    assert end != "generation" or os.listdir(run.folder / "runs") == ["2027-01-01"]


def test_a_branch_has_one_dated_folder_after_a_trial(tmp_path):
    run = stopped(tmp_path, sets_up)
    run.end_launch("out", is_branch=True)
    run.finish("setup")
    assert sorted(os.listdir(run.folder / "runs")) == ["2027-01-01", "2027-01-03"]


# --- rotation ---


@pytest.mark.parametrize("kind", ["file", "folder", "renamed"])
@pytest.mark.parametrize("later", ["nothing", "restart", "continuation", "move"])
def test_a_later_run_repeats_the_rotations_since_its_state(tmp_path, kind, later):
    def script(start):
        own = start.variables
        own.kept = []
        for step in start.steps(12):
            own.kept.append(name := f"e{step}")
            if kind == "file":
                Path(f"{name}.json").write_text(PADDING)
            else:
                os.mkdir(draft := name if kind == "folder" else "draft")
                save(start, f"{draft}/model.pt", step)
                os.rename(draft, name)
            if len(own.kept) > 2:
                old = own.kept.pop(0)
                Path(f"{old}.json").unlink() if kind == "file" else shutil.rmtree(old)

    run = stopped(tmp_path, script, "step 4")
    state = run.snapshot.read_bytes()
    assert run.start("step 9") == KILLED
    run.snapshot.write_bytes(state)
    if later == "move":
        run.end_launch(moved={str(run.folder): str(tmp_path / "moved")})
        run.folder = run.folder.rename(tmp_path / "moved")
    else:
        run.end_launch()
    if later in ("restart", "continuation"):
        assert run.start("step 6") == KILLED, run.said
    if later == "continuation":
        run.end_launch()
    assert {name[:3] for name in run.finish()} == {"e10", "e11"}
