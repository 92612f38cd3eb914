"""What a rank tells its worker about the steps between its saves."""

import os
import sys

import pytest
import torch

from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.injected.rank import Rank
from distroml.runtime.script.inside.injected.workdir.boundaries import Boundaries
from distroml.runtime.workspace.workdir.detection import boundaries as of_the_worker


@pytest.mark.parametrize("is_open", [False, True], ids=["path", "file"])
def test_a_step_is_dated_after_the_save_before_it_however_short_it_is(
    tmp_path, is_open, monkeypatch
):
    monkeypatch.setattr(sys, "addaudithook", lambda hook: None)  # it would stay for good
    (program := tmp_path / "programs/1").mkdir(parents=True)
    (shared := (program / line.BOUNDARIES).resolve()).mkdir(parents=True)
    rank = Rank(str(program), line.Line(str(program)), None, Boundaries(str(program)))
    optimizer, path = object(), tmp_path / "save.pt"
    for _ in range(10):
        with path.open("wb") as file:
            rank._writes_natively(torch.save, {}, file if is_open else path)
        rank._after_step(optimizer)
        assert of_the_worker.Boundaries(shared).read().passed_ns > os.stat(path).st_ctime_ns
