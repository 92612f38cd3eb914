"""What a script's own process does in an external folder: its journal, and the guard of a newcomer."""

import json
import os
import zipfile
from pathlib import Path

import pytest

from distroml.runtime.workspace.external import journals
from distroml.runtime.workspace.external.unfinished import unfinished_saves
from tests.runtime.script.inside.injected import test_originals
from tests.runtime.script.inside.injected.test_originals import (
    BEGINNINGS,
    CATCHES_UP,
    join,
    state_of,
)

own_folder = test_originals.folder
SAVES = """
step = sys.modules['_distroml_inside.rank'].current.saved
def save(number, *names):
    os.makedirs(f'run/step-{number}')
    for name in names:
        shutil.copy('whole.zip', f'run/step-{number}/{name}')
step()
"""
FIRST = "save(1, 'a-1.pt', 'b0.pt', 'b1.pt'); step(); "


@pytest.fixture
def folder(own_folder: Path, monkeypatch) -> Path:
    monkeypatch.setenv("RANK", "1")
    run = own_folder.parent
    folder = own_folder.rename(run / "project")
    (run / "keeping/boundaries").rename(run / "keeping/journals")
    settings = {"folder": str(folder), "originals": str(folder / ".notes")}
    (run / "keeping/external").write_text(json.dumps(settings))
    return folder


@pytest.mark.integration
@pytest.mark.parametrize(
    ("source", "unfinished"),
    [
        ("save(1, 'a.pt')", {"run/step-1"}),
        (FIRST, set()),
        (FIRST + "save(2, 'a-2.pt', 'b0.pt')", {"run/step-2"}),
        (FIRST + "save(2, 'a-2.pt', 'b0.pt', 'b1.pt')", set()),
        (FIRST + "save(2, 'a-2.pt'); shutil.rmtree('run/step-1')", set()),
        ("shutil.copy('whole.zip', 'last.pt'); os.truncate('last.pt', 9)", {"last.pt"}),
        ("open('out/checkpoint-8/notes', 'w'); open('config.json', 'w')", set()),
        ("os.system('mkdir out/checkpoint-9; touch of-another-job.pt')", set()),
    ],
)
def test_only_its_own_interrupted_saves_are_unfinished(folder, source, unfinished) -> None:
    with zipfile.ZipFile(folder / "whole.zip", "w") as archive:
        archive.writestr("data", "1")
    join(folder, CATCHES_UP, SAVES, source, "os._exit(0)")
    written = journals.read(folder.parent / "keeping/journals")
    assert unfinished_saves(folder, written).keys() == unfinished


def test_the_journal_dates_finished_files_and_names_tensorboards(folder) -> None:
    events = folder / "events.out.tfevents.1"
    opens = f"open('{events.name}', 'ab'); open('download.pt', 'w')"
    join(folder, CATCHES_UP, opens, SAVES, "open('a.pt', 'w'); step(); open('b.pt', 'w')")
    written = journals.read(folder.parent / "keeping/journals")
    assert written.files == {"a.pt": (folder / "a.pt").stat().st_mtime_ns, "b.pt": 0}
    assert written.event_files == [str(events)]


@pytest.mark.integration
@pytest.mark.parametrize(("then", "is_finished"), [("pass", False), ("writes('a', False)", True)])
def test_a_save_in_the_background_is_finished_when_its_call_ends(folder, then, is_finished) -> None:
    writes = "writes = sys.modules['_distroml_inside.rank'].current._boundaries.is_writing"
    saves = "writes('a', True); open('a.pt', 'w').close(); step()"
    join(folder, CATCHES_UP, SAVES, writes, saves, then)
    assert bool(journals.read(folder.parent / "keeping/journals").files["a.pt"]) == is_finished


@pytest.mark.integration
def test_a_step_does_not_finish_a_save_that_is_still_open(folder) -> None:
    join(folder, CATCHES_UP, SAVES, "held = open('a.pt', 'w'); open('b.pt', 'w').close(); step()")
    written = journals.read(folder.parent / "keeping/journals")
    assert [path for path, modified_ns in written.files.items() if modified_ns] == ["b.pt"]


@pytest.mark.integration
@pytest.mark.parametrize(
    "beginning",
    [
        *BEGINNINGS.values(),
        "os.system('cd out && rm -r checkpoint-*')",
        "def refuse(*_, **__): raise OSError(18, 'cross-device')\nos.link = refuse; shutil.rmtree('out')",
    ],
)
def test_a_newcomer_leaves_the_files_as_they_were(folder, beginning) -> None:
    before = state_of(folder)
    join(folder, "sys.modules['torch'] = sys", beginning, CATCHES_UP)
    assert state_of(folder) == before


def test_a_newcomer_takes_back_nothing_that_others_do_meanwhile(folder) -> None:
    (folder / "results").write_text("a\n")
    os.utime(folder / "results", (1, 1))
    others = "echo 3 >> log.txt; echo b >> results; unlink out/checkpoint-4/model.pt"
    own = "open('log.txt', 'w'); open('results', 'a'); os.system('rm -f scratch')"
    join(folder, "sys.modules['torch'] = sys", own, f"os.system('{others}')", CATCHES_UP)
    assert (folder / "log.txt").read_text() == "1\n2\n3\n"
    assert (folder / "results").read_text() == "a\nb\n"
    assert not (folder / "out/checkpoint-4/model.pt").exists()


@pytest.mark.parametrize(
    "meanwhile",
    [
        "open('results.json', 'w').write('own'); os.system('echo theirs > results.json')",
        "os.remove('results.json'); os.system('echo theirs > results.json')",
        "open('results.json', 'w').close(); os.system('echo theirs > results.json'); open('results.json', 'a').close()",
    ],
)
def test_an_original_does_not_replace_what_another_has_written(folder, capfd, meanwhile) -> None:
    (folder / "results.json").write_text("first")
    os.utime(folder / "results.json", (1, 1))
    join(folder, meanwhile, CATCHES_UP)
    assert (folder / "results.json").read_text() == "theirs\n"
    assert [path.read_text() for path in folder.glob(".set-aside/*/*/*")] == ["first"]
    assert "does not put back results.json" in capfd.readouterr().err


def test_what_an_original_replaces_is_set_aside_and_named(folder, capfd) -> None:
    join(folder, "pathlib.Path('out/checkpoint-8/model.pt').write_text('untrained')", CATCHES_UP)
    assert (folder / "out/checkpoint-8/model.pt").read_text() == "8"
    assert [path.read_text() for path in folder.glob(".set-aside/**/*.pt")] == ["untrained"]
    assert "set aside out/checkpoint-8/model.pt" in capfd.readouterr().err


def test_a_file_that_another_program_is_rewriting_is_not_unfinished(folder) -> None:
    with zipfile.ZipFile(folder / "whole.zip", "w") as archive:
        archive.writestr("data", "1")
    join(folder, CATCHES_UP, SAVES, "shutil.copy('whole.zip', 'last.pt'); step()")
    os.truncate(folder / "last.pt", 9)
    os.utime(folder / "last.pt", (1, 1))
    assert not unfinished_saves(folder, journals.read(folder.parent / "keeping/journals"))
