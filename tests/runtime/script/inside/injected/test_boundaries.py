"""What a rank tells its worker about the steps between its saves."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from distroml.runtime.script.inside.injected import line

SCRIPT = """
import os, pathlib, sys, torch
from distroml.runtime.workspace.workdir.detection.boundaries import Boundaries
rank, optimizer = sys.modules["_distroml_inside.rank"].current, object()
for is_open in [False, True] * 10:
    with open("save.pt", "wb") as file:
        torch.save({}, file if is_open else "save.pt")
    rank._after_step(optimizer)
    assert Boundaries(pathlib.Path(sys.argv[1])).read().passed_ns > os.stat("save.pt").st_ctime_ns
"""


@pytest.mark.integration
def test_a_step_is_dated_after_the_save_before_it_however_short_it_is(tmp_path):
    (program := tmp_path / "programs/1").mkdir(parents=True)
    (shared := (program / line.BOUNDARIES).resolve()).mkdir(parents=True)
    startup = str(Path(line.__file__).with_name("startup"))
    variables = os.environ | {"PYTHONPATH": startup, line.DIRECTORY: str(program)}
    command = [sys.executable, "-c", SCRIPT, shared]
    subprocess.run(command, cwd=tmp_path, env=variables, check=True, timeout=100)
