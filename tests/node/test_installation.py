"""A node notices that its files were replaced, and raises no false alarm."""

from __future__ import annotations

import compileall
import shutil
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from distroml.node.installation import HOLD_S, SCAN_S, Installation

Change = Callable[[Path], object]


def install(folder: Path, version: str = "1.0") -> None:
    shutil.rmtree(folder, ignore_errors=True)
    (folder / "node").mkdir(parents=True)
    (folder / "__init__.py").write_text(f'__version__ = "{version}"\n')
    (folder / "node/agent.py").write_text("SLOTS = 1\n")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    install(tmp_path / "distroml")
    return tmp_path / "distroml"


@pytest.fixture
def running(folder: Path) -> Installation:
    installation = Installation(folder, "1.0")
    installation.check(0.0)
    return installation


@pytest.mark.parametrize(
    "change",
    [lambda at: (at / "node/agent.py").touch(), compileall.compile_dir, install],
    ids=["touch", "bytecode", "same version again"],
)
def test_the_same_sources_are_no_alarm(folder: Path, running: Installation, change: Change) -> None:
    change(folder)
    running.check(SCAN_S)
    assert (running.problem, running.expects_restart(SCAN_S)) == ("", False)


@pytest.mark.parametrize(
    "change",
    [
        lambda at: (at / "node/agent.py").write_text("SLOTS = 10\n"),
        lambda at: (at / "node/agent.py").unlink(),
    ],
    ids=["edited", "removed"],
)
def test_another_source_of_the_same_version_is_only_reported(
    folder: Path, running: Installation, change: Change
) -> None:
    change(folder)
    running.check(SCAN_S)
    assert str(folder) in running.problem
    assert not running.expects_restart(SCAN_S)


def test_an_installation_is_noticed_at_once_and_logged_once(
    folder: Path, running: Installation, caplog: pytest.LogCaptureFixture
) -> None:
    shutil.rmtree(folder)
    running.check(1.0)
    assert running.expects_restart(1.0)
    install(folder, "1.1")
    running.check(HOLD_S)
    assert running.expects_restart(HOLD_S)
    assert not running.expects_restart(1.0 + HOLD_S)
    assert running.problem
    (logged,) = caplog.messages
    assert logged.startswith("restart this node now")


def test_the_alarm_ends_when_the_files_are_back(folder: Path, running: Installation) -> None:
    install(folder, "1.1")
    running.check(SCAN_S)
    install(folder)
    running.check(2 * SCAN_S)
    assert (running.problem, running.expects_restart(2 * SCAN_S)) == ("", False)


def test_a_file_that_cannot_be_read_is_no_alarm(folder: Path, running: Installation) -> None:
    (folder / "__init__.py").unlink()
    (folder / "__init__.py").mkdir()
    running.check(SCAN_S)
    assert running.problem == ""


def test_a_package_without_sources_is_no_alarm(tmp_path: Path) -> None:
    zipped = Installation(tmp_path / "packages.zip/distroml", "1.0")
    for now_s in (0.0, SCAN_S):
        zipped.check(now_s)
    assert zipped.problem == ""


def test_this_package_states_the_version_that_runs() -> None:
    installation = Installation()
    for now_s in (0.0, 1.0):
        installation.check(now_s)
    assert installation.problem == ""


def test_a_hung_file_system_holds_up_only_one_thread(
    running: Installation, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers, checks = threading.Event(), []
    monkeypatch.setattr(running, "check", lambda now_s: checks.append(answers.wait(30)))
    for now_s in (1.0, 2.0):
        running.start_check(now_s, wait_s=0.01)
    answers.set()
    assert running._thread is not None
    running._thread.join(30)
    assert checks == [True]
