"""What a newcomer does to the job's files at the top of its script is undone when it has caught up, or has died."""

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.injected.in_place.originals import Originals

FILES = {"out/checkpoint-4/model.pt": "4", "out/checkpoint-8/model.pt": "8", "log.txt": "1\n2\n"}
CATCHES_UP = "sys.modules['_distroml_inside.rank'].current.caught_up()"
BEGINNINGS = {
    "empties": "open('log.txt', 'w').close()",
    "appends": "print('begin', file=open('log.txt', 'a'), flush=True)",
    "truncates": "os.truncate('log.txt', 1)",
    "removes": "shutil.rmtree('out'); os.makedirs('out')",
    "removes and rewrites": "os.remove('log.txt'); pathlib.Path('log.txt').write_text('begin')",
    "replaces": "pathlib.Path('new').write_text('begin'); os.replace('new', 'log.txt')",
    "by a command": "os.system('rm -rf out log.txt')",
    "by a command, then rewrites": "subprocess.run(['rm', '-r', 'out']); open('log.txt', 'w').close()",
    "from elsewhere": "os.chdir('out'); os.remove('checkpoint-4/model.pt')",
}


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for name in ("programs/1", "keeping/boundaries"):
        (tmp_path / name).mkdir(parents=True)
    for path, text in FILES.items():
        (file := tmp_path / "files" / path).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    for age_s, path in enumerate(sorted((tmp_path / "files").rglob("*"), reverse=True), 10):
        os.utime(path, (time.time() - age_s,) * 2)
    return tmp_path / "files"


def join(folder: Path, *lines: str) -> None:
    variables = {
        "PYTHONPATH": str(Path(line.__file__).with_name("startup")),
        line.DIRECTORY: str(folder.parent / "programs/1"),
        line.IN_PLACE: "1",
        line.JOINS: str(time.time_ns() - 10**9),
    }
    source = "\n".join(["import os, pathlib, shutil, subprocess, sys", *lines])
    command = [sys.executable, "-c", source]
    subprocess.run(command, cwd=folder, env=os.environ | variables, check=True, timeout=60)


def state_of(folder: Path) -> dict[Path, object]:
    return {
        path: (path.is_file() and path.read_text(), path.stat().st_mtime_ns)
        for path in folder.rglob("*")
        if ".set-aside" not in path.parts
    }


@pytest.mark.integration
@pytest.mark.parametrize("beginning", BEGINNINGS.values(), ids=BEGINNINGS)
def test_files_and_their_times_are_put_back(folder: Path, beginning: str) -> None:
    before = state_of(folder)
    join(folder, beginning, CATCHES_UP)
    assert state_of(folder) == before


def test_after_two_deaths_on_the_way_the_worker_puts_them_back(folder: Path) -> None:
    before = state_of(folder)
    for _ in range(2):
        join(folder, BEGINNINGS["appends"], BEGINNINGS["removes"], "os._exit(0)")
    Originals(str(folder), str(folder.parent / "keeping/originals")).put_back()
    assert state_of(folder) == before


def test_a_log_that_stays_open_is_continued(folder: Path) -> None:
    opens = "log = open('log.txt', 'w'); print('begin', file=log, flush=True)"
    join(folder, opens, CATCHES_UP, "print(3, file=log, flush=True)")
    assert (folder / "log.txt").read_text() == "1\n2\n3\n"


def test_a_child_that_it_started_on_its_way_is_not_undone_later(folder: Path) -> None:
    start = "child = subprocess.Popen([sys.executable, '-c', 'input(); open(\"log.txt\", \"w\")'], stdin=-1)"
    join(folder, start, CATCHES_UP, "child.communicate(b'now')")
    Originals(str(folder), str(folder.parent / "keeping/originals")).put_back()
    assert (folder / "log.txt").read_text() == ""


def test_a_temporary_file_touches_no_other(folder: Path) -> None:
    """A link would change their status, and have all of them copied again."""
    join(folder, "import tempfile; tempfile.TemporaryFile(dir='.')", "os._exit(0)")
    assert all((folder / path).stat().st_nlink == 1 for path in FILES)


def test_newcomers_added_files_and_changes_after_catching_up_are_kept(folder: Path) -> None:
    join(folder, "open('cache', 'w').close()", CATCHES_UP, "shutil.rmtree('out')")
    assert {path.name for path in folder.iterdir()} == {"cache", "log.txt"}


def test_a_newcomer_may_once_remove_the_saves_that_the_lost_process_had_removed(
    folder: Path,
) -> None:
    removes = "os.remove('out/checkpoint-8/model.pt'); shutil.rmtree('out/checkpoint-4')"
    join(folder, CATCHES_UP, removes, "os._exit(0)")
    join(folder, CATCHES_UP, removes)
    for fails in (f"{removes}; {removes}", "os.remove('out/another.pt')"):
        with pytest.raises(subprocess.CalledProcessError):
            join(folder, CATCHES_UP, fails)
