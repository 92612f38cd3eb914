"""Which code a process runs, and who notices that it is another one."""

from __future__ import annotations

import importlib
import json
import py_compile
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from distroml.errors import InvalidSpec
from distroml.runtime.control.worker_side import user_code
from distroml.runtime.control.worker_side.user_code import (
    CODE_VALUE,
    Sources,
    check_unchanged,
    differing,
    digest_of,
    own_modules,
    sources_of,
)
from tests.runtime.worker.agent_stub import AgentStub
from tests.runtime.worker.test_failures import failed
from tests.runtime.worker.test_training import finished, user_spec

ENTRY = """
import json, numpy, lib.layers, lib.names
import {extra}
"""


@pytest.fixture(autouse=True)
def _same_modules() -> Iterator[None]:
    before = set(sys.modules)
    yield
    for name in set(sys.modules) - before:
        del sys.modules[name]


def written(folder: Path, **changes: str) -> Path:
    """A program of several files."""
    (folder / "lib" / "names").mkdir(parents=True)
    files = {"entry": ENTRY.format(extra="lib"), "lib/__init__": "", "lib/layers": "WIDTH = 1\n"}
    for name, text in {**files, **changes}.items():
        (folder / f"{name}.py").write_text(text, newline="")
    return folder


def imported(folder: Path, monkeypatch: pytest.MonkeyPatch, entry: str = "entry") -> Sources:
    """The sources of a process that imports ``entry`` from there."""
    for name in ("entry", "lib", "lib.layers", "lib.names", "compiled"):
        sys.modules.pop(name, None)
    with monkeypatch.context() as patch:
        patch.syspath_prepend(folder)
        before = frozenset(sys.modules)
        importlib.import_module(entry)
        return sources_of(entry, own_modules(entry, before))


def test_the_same_files_are_the_same_code_wherever_they_are(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    here = imported(written(tmp_path / "here"), monkeypatch)
    assert set(here) == {"entry", "lib", "lib.layers"}, "libraries and namespaces are none of it"
    layers = {"lib/layers": "\ufeffWIDTH = 1\r\n\r\n"}
    there = imported(written(tmp_path / "there", **layers), monkeypatch)
    assert digest_of(here) == digest_of(there)
    changed = imported(written(tmp_path / "x", **{"lib/layers": "WIDTH = 2\n"}), monkeypatch)
    assert differing([here, there, changed]) == {"lib.layers": [2]}


def test_modules_without_source_are_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = written(tmp_path / "here", entry=ENTRY.format(extra="compiled"))
    (folder / "text.py").write_text("pass")
    py_compile.compile(str(folder / "text.py"), cfile=str(folder / "compiled.pyc"))
    monkeypatch.setitem(sys.modules, "made", type(sys)("made"))
    monkeypatch.setitem(sys.modules, "odd", 7)  # type: ignore[arg-type]
    assert set(imported(folder, monkeypatch)) == {"entry", "lib", "lib.layers"}


def test_of_a_notebook_only_its_code_counts() -> None:
    def notebook(code: str, output: str) -> bytes:
        cells = [
            {"cell_type": "markdown", "source": [output]},
            {"cell_type": "code", "source": ["import a\n", code], "outputs": [output]},
        ]
        return json.dumps({"cells": cells}).encode()

    def cells(data: bytes) -> list[bytes]:
        return list(user_code._notebook_cells(data))

    assert cells(notebook("x = 1", "one")) == cells(notebook("x = 1", "two"))
    assert cells(notebook("x = 1", "one")) != cells(notebook("x = 2", "one"))


def test_a_module_that_only_some_have_imported_is_no_difference() -> None:
    assert differing([{"a": "1"}, {"a": "1", "b": "2"}, {"a": "1"}]) == {}
    assert differing([{"a": "1"}, {"b": "2"}, {"b": "3", "a": "4"}]) == {"a": [2], "b": [2]}


def test_a_checkpoint_knows_its_code(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(user_code, "_loaded", user_code.Loaded({}, {"entry": "1"}))
    saved = user_code.run_values()
    check_unchanged(saved, 5)
    check_unchanged({}, 5)  # of an earlier version
    with pytest.raises(InvalidSpec, match=r"changed since .* checkpoint of step 5, in 'entry'"):
        check_unchanged({CODE_VALUE: {"entry": "0"}}, 5)


EDITED = """
import time
from stub_adapters import Regression
class Adapter(Regression):
    def train_step(self, state, batch, dist):
        time.sleep(0.001)
        return super().train_step(state, batch, dist)
"""


@pytest.mark.slow
def test_a_rank_that_imports_an_edited_file_is_noticed(agent: AgentStub, tmp_path: Path) -> None:
    """As after a failure: the survivor goes on with what it imported, the new process with what is there now."""
    (tmp_path / "edited.py").write_text(EDITED)
    agent.env = {"CODE": str(tmp_path)}
    spec = user_spec("Regression", 2, steps=10**9)
    spec = msgspec.structs.replace(spec, entrypoint="code_elsewhere:Adapter")
    survivor, killed = agent.start(spec, "edited")
    agent.wait_step(survivor, 2)
    agent.kill(killed)
    agent.pump(lambda: bool(survivor.parked), "the survivor to be parked")
    (again,) = agent.form(spec, "edited", [survivor, None], 2)[1:]
    agent.wait_step(again, survivor.parked[-1].step + 2)
    agent.kill(again)
    agent.pump(lambda: len(survivor.parked) == 2, "the survivor to be parked again")
    (tmp_path / "edited.py").write_text(EDITED.replace("0.001", "0.002"))
    (other,) = agent.form(spec, "edited", [survivor, None], 3)[1:]
    agent.wait_exit([other])
    failure = failed(other)
    assert failure.error.startswith("InvalidSpec: The code of ranks [1] differs")
    assert f"in 'edited' ({tmp_path / 'edited.py'})" in failure.error
    agent.pump(lambda: len(survivor.parked) == 3, "the survivor to keep its state")
    assert survivor.parked[-1].has_state
    agent.kill(survivor)


@pytest.mark.integration
def test_a_run_does_not_go_on_with_other_code(agent: AgentStub, tmp_path: Path) -> None:
    """All ranks died, and all new ones import what was changed meanwhile."""
    (tmp_path / "edited.py").write_text(EDITED)
    agent.env = {"CODE": str(tmp_path)}
    spec = user_spec("Regression", checkpointing={"every_n_steps": 5})
    spec = msgspec.structs.replace(spec, entrypoint="code_elsewhere:Adapter")
    whole = finished(agent.run(spec))
    run_id, checkpoint = whole[0].plan.run_id, agent.commit(whole, 5)
    (same,) = finished(agent.run(spec, run_id=run_id, generation=2, checkpoint=checkpoint))
    assert same.outcome == whole[0].outcome
    (tmp_path / "edited.py").write_text(EDITED.replace("0.001", "0.002"))
    (other,) = agent.run(spec, run_id=run_id, generation=3, checkpoint=checkpoint)
    assert (
        "The code has changed since this job saved its checkpoint of step 5" in failed(other).error
    )
