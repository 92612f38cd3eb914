"""A script that clears its output folder does not take away the state directory in it."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from distroml.model.jobs.evidence.sentences import REFUSES
from distroml.model.reports import MISCONFIGURED_EXIT
from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.injected.workdir.external.state_folder import StateFolder
from tests.runtime.script.inside.injected.workdir.undo.starts import Run

pytestmark = pytest.mark.integration
RANK_FILE = "out/state/states/1/rank"


def file_by_file():
    for parent, _, names in os.walk("out", topdown=False):
        for name in names:
            Path(parent, name).unlink()
        os.rmdir(parent)


WAYS = {
    "tree": lambda: shutil.rmtree("out", ignore_errors=True),
    "files": file_by_file,
    "rename": lambda: os.rename("out", "old"),
    "shell": lambda: os.system("rm -rf out/*"),
    "program": lambda: subprocess.run(["rm", "-rf", "out"], check=True),
}


def clearing(place, way, *, continues, restarts=0):
    def script(start):
        os.environ["TORCHELASTIC_RESTART_COUNT"] = str(restarts)
        os.environ.update({line.FROM_MEMORY: "1"} if continues else {})
        os.environ["TORCHELASTIC_ERROR_FILE"] = str(place / "error.json")
        start.record()
        StateFolder(os.path.abspath("out/state")).install()
        WAYS[way]()
        os.makedirs("out/samples")

    run = Run(place, script)
    (run.folder / RANK_FILE).parent.mkdir(parents=True)
    (run.folder / RANK_FILE).touch()
    (run.folder / "out/old.log").touch()
    return run


@pytest.mark.parametrize("way", WAYS)
def test_a_start_that_would_lose_its_state_is_stopped(tmp_path, way):
    run = clearing(tmp_path, way, continues=True)
    assert run.start() == MISCONFIGURED_EXIT
    assert json.loads((tmp_path / "error.json").read_text()) == {"message": REFUSES}
    assert RANK_FILE in run.files
    assert "Name a --state-dir outside" in run.said


@pytest.mark.parametrize(("way", "restarts"), [("tree", 0), ("files", 0), ("tree", 1)])
def test_a_first_start_and_a_restart_clear_the_rest(tmp_path, way, restarts):
    run = clearing(tmp_path, way, continues=bool(restarts), restarts=restarts)
    files = run.finish()
    assert (RANK_FILE in files, "out/old.log" in files) == (True, False)
    assert run.said.count("That stays") == 1


def test_a_first_start_is_warned_where_the_state_cannot_be_spared(tmp_path):
    run = clearing(tmp_path, "program", continues=False)
    assert list(run.finish()) == ["out", "out/samples"]
    assert "may be lost" in run.said
