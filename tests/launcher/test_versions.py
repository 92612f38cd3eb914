"""Edits of a script's files while it runs."""

import os
import shutil
from pathlib import Path

import pytest

from tests.launcher.launches import until

pytestmark = pytest.mark.integration


def edit_unseen(path, old, new):
    """Replace text such that neither the size nor the time of the file shows it."""
    status = path.stat()
    path.write_text(path.read_text().replace(old, new))
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


@pytest.fixture
def start(launch, tmp_path):
    """Start a script that can import ``recipe.py``, with Python's cache of bytecode."""
    (tmp_path / "recipe.py").write_text("VERSION = 1\n")
    environment = {"PYTHONPATH": str(tmp_path), "PYTHONDONTWRITEBYTECODE": ""}
    return lambda options, script: launch(f"{options} script.py", script, env=environment)


def test_a_restart_names_an_edit_and_runs_it_on_all_ranks_despite_standby_and_bytecode(
    start, tmp_path
):
    script = """
        import recipe
        say(f"start {attempt()} has version {recipe.VERSION}")
        if not attempt():
            wait_for("edited")
            sys.exit(1)
    """
    run = start("--nproc-per-node 2 --max-restarts 1", script)
    with run.client() as client:
        run.prints("start 0 has version 1", 2)
        (job,) = client.jobs()["jobs"]
        until(lambda: "a standby process holds" in str(client.logs(job["job_id"])))
    edit_unseen(tmp_path / "recipe.py", "1", "2")
    (run.folder / "edited").touch()
    run.exits(0)
    assert run.out.count("start 1 has version 2") == 2
    assert run.err.count("recipe.py changed during the run, and the restart has imported") == 1


@pytest.mark.slow
def test_ranks_that_import_different_versions_name_the_file_and_go_on(start):
    script = """
        def write(path, text):
            subprocess.run(f"echo {text} > {path}", shell=True)
        os.mkdir(f"host{rank}")
        sys.path.insert(0, f"host{rank}")
        Path(f"host{rank}/own.py").write_text(f"RANK = {rank}")
        write(f"host{rank}/by_shell.py", f"RANK = {rank}")
        import own, by_shell
        say("ready")
        if rank:
            wait_for("edited")
        import recipe
        say("imported")
        wait_for("named")
    """
    run = start("--nproc-per-node 2 --no-standby", script)
    run.prints("ready", 2)
    run.prints("imported")
    edit_unseen(run.folder.parent.parent / "recipe.py", "1", "2")
    (run.folder / "edited").touch()
    until(lambda: "recipe.py changed during the run, and the ranks run different" in run.err)
    (run.folder / "named").touch()
    run.exits(0)
    assert "own.py" not in run.err
    assert "by_shell.py" not in run.err
    assert "recovering" not in run.err


@pytest.mark.slow
def test_an_edit_that_reaches_a_spawned_process_is_named(start):
    script = """
        import multiprocessing
        if __name__ == "__main__":
            say("ready")
            wait_for("edited")
            child = multiprocessing.get_context("spawn").Process(target=wait_for, args=("named",))
            child.start()
            child.join()
    """
    run = start("--no-standby", script)
    run.prints("ready")
    edit_unseen(run.folder / "script.py", "ready", "READY")
    (run.folder / "edited").touch()
    until(lambda: "script.py changed during the run, and a process of the script" in run.err)
    (run.folder / "named").touch()
    run.exits(0)


@pytest.mark.slow
@pytest.mark.frameworks
def test_survivors_restart_once_with_a_newcomer_that_has_imported_an_edit(launch, tmp_path):
    programs, work = Path(__file__).parent / "state" / "frameworks", tmp_path / "work"
    shutil.copytree(programs, work)
    with (work / "habits.py").open("a") as habits:
        habits.write(
            "original = updated\n"
            "def updated(number):\n"
            "    while number == 4 and not os.path.exists('edited'): time.sleep(0.02)\n"
            "    original(number)\n"
        )
    line = "--in-place --no-standby --nproc-per-node 2 with_accelerate.py"
    run = launch(line, "", env={"KILL": "1:6"}, cwd=work)
    run.prints("update 3.")
    edit_unseen(work / "habits.py", "result", "RESULT")
    (work / "edited").touch()
    run.exits(0)
    assert run.err.count("habits.py changed during the run, so the ranks would run different") == 1
    assert run.out.count("RESULT") == 2
