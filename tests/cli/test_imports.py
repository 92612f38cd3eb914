"""Importing is most of the time that a command takes, so each has a limit on the modules that it asks for."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path

import pytest

from distroml.cli import main
from distroml.client.transport import session
from tests.cli import importing
from tests.cli.api import Api, job
from tests.cli.conftest import COMMAND_TIMEOUT_S
from tests.fake_nodes import Answer, FakeNode

ROOT = Path(__file__).parents[2]
ALWAYS = {"cyclopts", "distroml", "msgspec"}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("command", "most", "libraries"),
    [
        ("--help", 57, ALWAYS),
        ("jobs", 186, ALWAYS | {"aiohttp", "blake3", "rich"}),
        ("submit examples/digits.json", 185, ALWAYS | {"aiohttp", "blake3"}),
    ],
    ids=["help", "jobs", "submit"],
)
def test_a_command_imports_little(
    command: str,
    most: int,
    libraries: set[str],
    serve: Callable[[Answer], FakeNode],
    tmp_path: Path,
) -> None:
    file, url = tmp_path / "imports.json", serve(Api(job("job-1"))).url
    done = subprocess.run(
        [sys.executable, "-m", importing.__name__, file, "--url", url, *command.split()],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=COMMAND_TIMEOUT_S,
    )
    assert done.returncode == 0, done.stderr
    importers: dict[str, str] = json.loads(file.read_text())
    assert importers["cyclopts"].startswith("distroml.cli.")
    known = libraries | sys.stdlib_module_names
    new = {name: by for name, by in importers.items() if name.partition(".")[0] not in known}
    if new:
        _fail(f"'distroml {command}' imports further libraries", new)
    if len(importers) > most:
        _fail(f"'distroml {command}' imports {len(importers)} modules, over {most}", importers)


def test_the_default_timeout_is_that_of_the_client() -> None:
    assert main.DEFAULT_TIMEOUT_S == session.DEFAULT_TIMEOUT_S


def _fail(what: str, importers: Mapping[str, str]) -> None:
    lines = [
        f"  {one}: {', '.join(name for name, by in importers.items() if by == one)}"
        for one in sorted(set(importers.values()))
    ]
    advice = "Import them in the function that needs them, or raise the limit. Who imports what:"
    pytest.fail("\n".join([f"{what}. {advice}", *lines]), pytrace=False)
