"""``distroml run`` is ``distroml-run``, and the help begins with the commands that a newcomer needs."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from distroml.common.missing_packages import FOR_TRAINING
from tests.cli.conftest import Cli, finish, program

ROOT = Path(__file__).parents[3]
RUN_TIMEOUT_S = 240
AS_COMMAND = ("-m", "distroml.cli.main", "run")
AS_PROGRAM = ("-c", "from distroml.launcher import main; main()")
WORDS = ["--json", "--url", "x", "--help", "--version", "-", "submit", "--", "a b"]
"""Arguments of a script that ``distroml`` would otherwise take for its own."""
SCRIPT = """
import json, sys
print(json.dumps([sys.argv[2:], sys.stdin.read()]))
sys.exit(int(sys.argv[1]))
"""


def _run(*words: str, folder: Path) -> tuple[int, str, str]:
    done = subprocess.run(
        [sys.executable, *words],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": f"{folder}:{ROOT}", "XDG_STATE_HOME": str(folder)},
        input="typed",
        capture_output=True,
        text=True,
        timeout=RUN_TIMEOUT_S,
    )
    return done.returncode, done.stdout, done.stderr


def test_the_help_begins_with_four_commands(cli: Cli) -> None:
    first = cli("--help").out.partition("╰")[0]
    assert re.findall(r"^│ (\w+)", first, re.MULTILINE) == ["run", "drill", "report", "submit"]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("words", "code"),
    [(["--help"], 0), ([], 2), (["--json", "train.py"], 2)],
)
def test_help_and_refusals_are_the_launchers(tmp_path: Path, words: list[str], code: int) -> None:
    result = _run(*AS_COMMAND, *words, folder=tmp_path)
    assert result == _run(*AS_PROGRAM, *words, folder=tmp_path)
    assert result[0] == code


@pytest.mark.integration
@pytest.mark.timeout(RUN_TIMEOUT_S + 60)
@pytest.mark.parametrize(("status", "code"), [(0, 0), (3, 1)])
def test_a_script_gets_its_words_and_input_even_without_torch(
    tmp_path: Path, status: int, code: int
) -> None:
    for name in FOR_TRAINING:  # as with only distroml-client installed
        text = f"raise ModuleNotFoundError(\"No module named '{name}'\", name='{name}')\n"
        (tmp_path / f"{name}.py").write_text(text)
    (tmp_path / "script.py").write_text(SCRIPT)
    exited, out, err = _run(*AS_COMMAND, "script.py", str(status), *WORDS, folder=tmp_path)
    assert exited == code, err
    assert json.loads(out) == [WORDS, "typed"]


@pytest.mark.integration
@pytest.mark.parametrize("option", [["--json"], ["--timeout", "5"]])
def test_a_global_option_before_it_is_refused(option: list[str]) -> None:
    result = finish(program(*option, "run", "train.py", "--url", "x"))
    assert result.code == 2
    assert "'run' must be the first word" in result.err
