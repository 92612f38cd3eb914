"""Conda files, built by the real tool from a channel that is made on the spot."""

from __future__ import annotations

import hashlib
import io
import json
import os
import shlex
import sys
import tarfile
from pathlib import Path

import pytest

from distroml.errors import InvalidSpec
from distroml.runtime.workspace.environments.conda_file import CondaFile, parse_conda_file
from distroml.runtime.workspace.environments.kinds import conda
from tests.runtime.workspace.environments.nodes import Node, printed

needs_conda = pytest.mark.skipif(not conda.find_tool(os.environ), reason="needs micromamba")
PACKAGES = [
    ("python", "3.12", [], {"bin/python": f'#!/bin/sh\nexec {shlex.quote(sys.executable)} "$@"'}),
    (
        "alpha",
        "1",
        [],
        {"etc/conda/activate.d/alpha.sh": 'echo hello; export ALPHA="$CONDA_PREFIX/a"'},
    ),
    ("pip", "1", [], {}),
    ("alpha", "2", [], {}),
    ("beta", "1", ["alpha >=2"], {}),
]


@pytest.fixture
def channels(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Make a channel with ``PACKAGES``, and return the line of a conda file that names it."""
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("CONDA_PKGS_DIRS", str(tmp_path / "downloads"))
    folder, index = tmp_path / "channel/noarch", {}
    folder.mkdir(parents=True)
    for name, version, depends, files in PACKAGES:
        record = {
            "name": name,
            "version": version,
            "build": "0",
            "build_number": 0,
            "depends": depends,
        }
        info = {"info/index.json": json.dumps(record), "info/files": "\n".join(files)}
        path = folder / f"{name}-{version}-0.tar.bz2"
        with tarfile.open(path, "w:bz2") as archive:
            for file, text in (files | info).items():
                entry = tarfile.TarInfo(file)
                entry.size, entry.mode = len(text.encode()), 0o755
                archive.addfile(entry, io.BytesIO(text.encode()))
        index[path.name] = record | {"sha256": hashlib.sha256(path.read_bytes()).hexdigest()}
    (folder / "repodata.json").write_text(json.dumps({"packages": index}))
    return f"channels: ['{folder.parent.as_uri()}', nodefaults]\n"


@pytest.mark.slow
@needs_conda
def test_conda_environment_is_built_once_and_job_variables_override_it(
    node: Node, channels: str, capfd: pytest.CaptureFixture[str]
) -> None:
    node.write({"e.yml": channels + "dependencies: [alpha=1]\nvariables: {ONE: 1, TWO: file}"})
    stack = node.stack(environment="e.yml")
    assert node.stack(environment="e.yml") == stack
    assert capfd.readouterr().out.count("installing e.yml on node a\n") == 1
    code = "import os; print(*map(os.getenv, ['ALPHA', 'ONE', 'TWO']))"
    assert printed(stack, code, TWO="job") == f"{Path(stack.python).parents[1]}/a 1 job"


@pytest.mark.slow
@needs_conda
@pytest.mark.parametrize(
    ("wanted", "told"),
    [
        ("alhpa", "needs alhpa, which its channels do not have"),
        ("alpha=1, beta", "has requirements in conflict.*beta"),
    ],
)
def test_a_failure_is_named_and_leaves_nothing(
    node: Node, channels: str, wanted: str, told: str
) -> None:
    with pytest.raises(InvalidSpec, match=f"e.yml on node 'a' {told}"):
        node.python(f"{channels}dependencies: [{wanted}]", "e.yml")
    assert not node.environments()


@pytest.mark.parametrize(
    ("python", "told"),
    [
        (None, "needs micromamba, mamba or conda"),
        ("3.13", "lists python"),
        ("/python", "cannot be a path"),
    ],
)
def test_a_missing_tool_and_a_second_python_are_named(
    node: Node, python: str | None, told: str
) -> None:
    node.write({"e.yml": "dependencies: ['conda-forge::python=3.12']"})
    with pytest.raises(InvalidSpec, match=told):
        node.stack(
            environment="e.yml",
            python=python,
            env=dict.fromkeys(("PATH", "MAMBA_EXE", "CONDA_EXE"), ""),
        )


def test_selectors_empty_entries_and_sections_of_other_tools_are_understood() -> None:
    text = "platforms: [linux-64]\nchannels:\ndependencies:\n- sel(unix): a\n- sel(win): b\n-\n- pip: [-e .]"
    assert parse_conda_file(text) == CondaFile(packages=("a",), pip=("-e .",))
