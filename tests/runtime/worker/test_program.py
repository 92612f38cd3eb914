"""A worker is the user's own program: what it sees of its process, and what becomes of it at the end."""

from __future__ import annotations

import gzip
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest

from distroml.runtime.worker import program
from distroml.spec import JobSpec
from tests.runtime.worker.agent_stub import AgentStub
from tests.runtime.worker.test_failures import failed
from tests.runtime.worker.test_training import finished, user_spec

pytestmark = pytest.mark.integration

STEPS = 5


def program_of(name: str, workers: int = 1, **changes: Any) -> JobSpec:
    spec = user_spec("Regression", workers, steps=STEPS, **changes)
    return msgspec.structs.replace(spec, entrypoint=f"program_adapters:{name}")


@pytest.fixture(autouse=True)
def _clean_environment(agent: AgentStub) -> None:
    agent.env = {}


def test_a_program_finds_what_python_gives_it(agent: AgentStub) -> None:
    (worker,) = finished(agent.run(program_of("TellsOfItsProcess")))
    log = agent.log(worker)
    path = Path(__file__).parent / "program_adapters.py"
    assert f"argv ['{path}'] 3 {path} Journal" in log
    assert "main program_adapters 0 ''" in log
    assert "sigint True" in log
    assert "text \\udc80 Größe utf-8" in log


def test_all_that_is_left_to_the_end_is_done_when_the_outcome_is_known(
    agent: AgentStub, tmp_path: Path
) -> None:
    agent.env["FOLDER"] = str(tmp_path)
    (worker,) = agent.start(program_of("KeepsBooks"), agent.new_run())
    agent.pump(lambda: worker.outcome is not None, "the outcome")
    steps = "".join(f"{step}\n" for step in range(STEPS))
    assert (tmp_path / "own").read_text() == steps
    assert gzip.decompress((tmp_path / "packed").read_bytes()).decode() == steps
    assert (tmp_path / "log").read_text() == "".join(f"step {step}\n" for step in range(STEPS))
    for name in ("handler", "weak", "thread", "finalized", "child"):
        assert (tmp_path / name).read_text() == "all", name
    agent.wait_exit([worker])
    finished([worker])


@pytest.mark.parametrize("end", ["raises", "exits", "leaves", "is killed"])
def test_work_that_is_done_counts_however_the_process_ends(agent: AgentStub, end: str) -> None:
    agent.env["END"] = end
    (worker,) = agent.run(program_of("EndsBadly"))
    agent.pump(lambda: worker.outcome is not None, "the outcome")
    assert worker.outcome is not None
    assert (worker.outcome.step, worker.failure) == (STEPS, None)
    assert worker.exit_status == {"leaves": 3, "is killed": -9}.get(end, 0)


@pytest.mark.parametrize(
    ("error", "told"),
    [
        ("unprintable", "Unprintable: (it cannot be shown as text)"),
        ("surrogate", "ValueError: name ?"),
        ("enormous", "ValueError: xxxx"),
        ("cyclic", "ValueError: first"),
        ("group", "ExceptionGroup: several (2 sub-exceptions)"),
        ("interrupt", "KeyboardInterrupt"),
    ],
)
def test_an_error_is_told_whatever_it_is(agent: AgentStub, error: str, told: str) -> None:
    agent.env["ERROR"] = error
    (worker,) = agent.run(program_of("RaisesOddly"))
    failure = failed(worker)
    assert failure.error.startswith(told)
    assert "in train_step" in failure.traceback
    assert "in train_step" in agent.log(worker)


@pytest.mark.parametrize(
    ("error", "told"),
    [("exit", "0"), ("exit without", "0"), ("exit with text", "no more data")],
)
def test_an_exit_is_no_crash_and_no_completed_run(agent: AgentStub, error: str, told: str) -> None:
    agent.env["ERROR"] = error
    (worker,) = agent.run(program_of("RaisesOddly"))
    failure = failed(worker)
    assert failure.error.startswith(f"SystemExit: {told} (")
    assert "program_adapters.py, line" in failure.error
    assert "has not done its work" in failure.error
    assert "in train_step" in failure.traceback
    assert "Traceback" not in agent.log(worker)


@pytest.mark.parametrize("stream", ["closed", "none", "full", "ascii"])
def test_what_becomes_of_the_streams_does_not_end_a_training(agent: AgentStub, stream: str) -> None:
    agent.env["STREAM"] = stream
    (worker,) = finished(agent.run(program_of("ReplacesStreams")))
    assert "worker trained to its last step" in agent.log(worker)


def test_user_excepthook_receives_errors(agent: AgentStub) -> None:
    agent.env["ERROR"] = "cyclic"
    (worker,) = agent.run(program_of("HasAHook"))
    assert failed(worker).error == "ValueError: first"
    assert "the hook was told: first" in agent.log(worker)
    assert "ignored while the program ended (its sys.excepthook): Traceback" in agent.log(worker)


def test_a_child_that_exits_is_no_worker(agent: AgentStub) -> None:
    workers = finished(agent.run(program_of("Forks", 2)))
    assert "child ended with 5" in agent.log(workers[0])


def test_a_program_that_does_not_end_is_ended() -> None:
    code = """
import atexit, threading
from distroml.runtime.worker.program_end import ProgramEnd
def lingers(): threading.Event().wait()
atexit.register(lingers)
ProgramEnd(limit_s=0.2).run([], lambda: print("told", flush=True), overdue_s=0.05, exit_code=3)
"""
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert ended.returncode == 3
    assert ended.stdout.startswith("told\nthe program did not end within 0.2 s")
    assert "it waited for its exit handlers: " in ended.stdout
    assert "lingers in <string>, line 4" in ended.stdout


def test_modules_are_found_without_running_their_packages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "loud").mkdir()
    (tmp_path / "loud" / "__init__.py").write_text("raise AssertionError('it runs')")
    (tmp_path / "loud" / "train.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    found = program.find_module("loud.train")
    assert found is not None
    assert found.origin == str(tmp_path / "loud" / "train.py")
    assert program.find_module("loud.nowhere") is None
    assert program.find_module("nowhere.at.all") is None
