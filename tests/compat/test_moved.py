"""Former names of modules can be imported and run, and pickles pass between today's version and the one before the move."""

from __future__ import annotations

import importlib
import json
import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

import distroml
from distroml._moved import MOVED, PICKLED_AS
from distroml.deploy.ssh.on_host import _CHECK
from distroml.model.datasets.task_jobs import PROGRAM, REFUSED_EXIT
from tests.compat.versions import AT_LEVEL_7, BEFORE_THE_MOVE, ROOT, need_package

pytestmark = pytest.mark.integration

TIMEOUT_S = 120
PICKLES = str(Path(__file__).parent / "user_code" / "pickles.py")
PROGRAMS = {  # without arguments and input: the exit code, and what shows that it is the program
    "distroml.kubernetes": (0, "DistroML on Kubernetes"),
    PROGRAM.split()[-1]: (REFUSED_EXIT, "Nodes start this program"),
    "distroml.slurm.task": (1, "SLURMD_NODENAME"),
}


def _environ(version: str) -> Mapping[str, str]:
    if version == "today":
        return {**os.environ, "PYTHONPATH": str(ROOT)}
    return need_package(version).environ


def _python(version: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-P", *arguments],
        env={name: value for name, value in _environ(version).items() if "SLURM" not in name},
        input="",
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )


def _printed(version: str, *arguments: str) -> str:
    done = _python(version, *arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize("former", sorted(MOVED.keys() - {"distroml.runtime.training.adapter"}))
def test_a_former_name_imports_the_same_module(former: str) -> None:
    module = importlib.import_module(former)
    assert module is importlib.import_module(MOVED[former])
    assert module.__spec__ is not None
    assert module.__name__ == module.__spec__.name == MOVED[former]


def test_the_module_that_became_a_package_still_has_its_class() -> None:
    package = importlib.import_module("distroml.runtime.training.adapter")
    assert package.FrameworkAdapter is distroml.FrameworkAdapter


@pytest.mark.parametrize("name", ["distroml.nothing", "distroml.config.nothing"])
def test_other_names_are_still_missing(name: str) -> None:
    with pytest.raises(ModuleNotFoundError, match=name):
        importlib.import_module(name)


@pytest.mark.parametrize("former", PROGRAMS)
def test_a_former_program_runs(former: str) -> None:
    exit_code, text = PROGRAMS[former]
    done = _python("today", "-m", former)
    assert text in done.stdout + done.stderr
    assert done.returncode == exit_code


@pytest.mark.parametrize("version", [AT_LEVEL_7, "today"])
def test_the_check_of_distroml_up_works_on_hosts_of_either_version(
    version: str, tmp_path: Path
) -> None:
    config = tmp_path / "node.toml"
    config.write_text(f'name = "a"\nslots = 0\ndata_dir = "{tmp_path}/a"\nlog_level = "loud"\n')
    refused = _python(version, "-c", _CHECK, "--config", str(config))
    assert refused.returncode == 1
    assert refused.stderr.startswith("log_level must be")
    config.write_text(config.read_text().replace("loud", "info"))
    _printed(version, "-c", _CHECK, "--config", str(config))


@pytest.mark.parametrize(
    ("writer", "reader"),
    [
        (AT_LEVEL_7, "today"),
        pytest.param(BEFORE_THE_MOVE, "today", marks=pytest.mark.slow),
        ("today", AT_LEVEL_7),
    ],
)
def test_a_function_loads_whatever_names_of_modules_it_mentions(
    writer: str, reader: str, tmp_path: Path
) -> None:
    file = str(tmp_path / "function")
    _printed(writer, PICKLES, "write_function", file)
    assert _printed(reader, PICKLES, "call_function", file) == "NotFound\n"


def test_a_specification_that_the_earlier_version_pickled_loads(tmp_path: Path) -> None:
    """Not the other way round: it refuses the fields that were added since."""
    file = str(tmp_path / "spec")
    _printed(AT_LEVEL_7, PICKLES, "write_spec", file)
    assert _printed("today", PICKLES, "read_spec", file) == "True\n"


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_public_names_are_pickled_for_either_version(tmp_path: Path) -> None:
    old, new = str(tmp_path / "old"), str(tmp_path / "new")
    former = json.loads(_printed(AT_LEVEL_7, PICKLES, "write_names", old))
    present = json.loads(_printed("today", PICKLES, "write_names", new))
    assert "distroml:log" in former
    # The table has every module that has moved, and under the right name.
    assert {name: PICKLED_AS.get(present[name], present[name]) for name in former} == former
    for version, file in (("today", old), (AT_LEVEL_7, new)):
        assert json.loads(_printed(version, PICKLES, "read_names", file)) == sorted(former)
