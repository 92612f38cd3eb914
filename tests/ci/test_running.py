"""Builds of small projects, with real runs of pytest and make."""

from __future__ import annotations

import subprocess
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from distroml.common.host.process_tree import state_of
from tests.ci import running
from tests.ci.listing import list_tests
from tests.ci.planning import Candidate, Reason, plan
from tests.ci.required import required_among
from tests.ci.summary import summarize
from tests.launcher.launches import until
from tests.suite import record

pytestmark = pytest.mark.integration

CASES = """
    import pytest

    def test_quick(): ...

    @pytest.mark.integration("a b")
    @pytest.mark.parametrize("case", ["a b", "x::y", "[い]"])
    def test_case(case): ...
"""
HANGS = """
    import pathlib, signal, subprocess, threading
    import pytest

    @pytest.fixture
    def cluster():
        child = subprocess.Popen(["sleep", "600"], start_new_session=True)
        yield child
        pathlib.Path("cleaned").touch()
        raise OSError

    def test_before(): {before}

    def test_hangs(cluster):
        signal.signal(signal.SIGINT, signal.{handler})
        pathlib.Path("draft").write_text(str(cluster.pid))
        pathlib.Path("draft").rename("pid")
        threading.Event().wait(600)
"""


def candidate(test, seconds=1, reason=Reason.WAITING, **fields):
    return Candidate(test, "slow", seconds, reason, **fields)


def build(root: Path, candidates):
    runner = running.Runner(root, root / "build/ci", ["--strict-skips"])
    runner.run(plan(candidates, 1000, 2, 2, ""), time.monotonic() + 1000)
    return summarize(candidates, runner.results)


@pytest.fixture
def deadline_in_the_hang(tmp_path, monkeypatch):
    """Let the runner's clock pass the deadline as soon as the test hangs."""

    def monotonic():
        return time.monotonic() + 1000 * (tmp_path / "pid").exists()

    monkeypatch.setattr(running, "time", SimpleNamespace(monotonic=monotonic, sleep=time.sleep))


def test_listed_tests_run_and_are_recorded_and_what_does_not_fit_is_named(tmp_path, write):
    write({"test_it.py": CASES})
    tiers = list_tests(tmp_path, tmp_path / "list")
    assert list(tiers.values()) == ["integration", "slow", "slow"]
    summary = build(tmp_path, [*map(candidate, tiers), candidate("test_long.py::test", 1200)])
    assert summary.has_passed
    assert "  test_long.py: 1 test, about 20.0 min" in summary.lines
    assert summary.lines[-1] == "3 passed, 0 failed, 0 skipped"
    assert record.read(record.machine_file()).keys() == tiers.keys()


@pytest.mark.parametrize("source", ["import missing", CASES.replace('("a b")', '("renamed")')])
def test_a_file_that_cannot_be_collected_fails_every_build(tmp_path, write, source):
    write({"test_it.py": source})
    with pytest.raises(subprocess.CalledProcessError):
        list_tests(tmp_path, tmp_path / "list")


def test_a_required_test_that_was_renamed_fails_the_build():
    with pytest.raises(LookupError, match="Correct tests/ci/required"):
        required_among({})


@pytest.mark.parametrize(
    ("body", "said"),
    [
        ("assert False", "Failed: test_it.py::test"),
        ("pytest.skip()", "Failed: test_it.py::test"),
        ("os._exit(7)", "Failed: pytest exited with 7"),
    ],
)
def test_a_failure_a_skip_or_a_crash_fails_the_build(tmp_path, write, body, said):
    write({"test_it.py": f"import os, pytest\ndef test(): {body}"})
    summary = build(tmp_path, [candidate("test_it.py::test")])
    assert not summary.has_passed
    assert summary.lines[-2].startswith(said)


def test_no_other_test_runs_before_or_beside_a_required_one(tmp_path, write):
    write({"test_required.py": "def test(): ..."})
    write({"test_other.py": "def test(): assert 'passed' in open('build/ci/1/record').read()"})
    required = candidate("test_required.py::test", reason=Reason.REQUIRED)
    summary = build(tmp_path, [candidate("test_other.py::test"), required])
    assert summary.lines[-1] == "2 passed, 0 failed, 0 skipped"


def test_packages_are_installed_before_their_tests_and_a_failure_to_do_so_counts(tmp_path, write):
    write({"Makefile": "stacks:\n\ttouch built\nextras:\n\tfalse"})
    write({"test_it.py": "def test_a(): open('built').close()\ndef test_b(): ..."})
    needs = {"test_it.py::test_a": ("stacks",), "test_it.py::test_b": ("extras",)}
    summary = build(tmp_path, [candidate(test, targets=needs[test]) for test in needs])
    assert summary.lines[-2].startswith("Failed: make extras exited with 2")
    assert summary.lines[-1] == "1 passed, 1 failed, 0 skipped"


@pytest.mark.usefixtures("deadline_in_the_hang")
@pytest.mark.parametrize(
    ("before", "reason", "has_passed"),
    [
        ("...", Reason.WAITING, True),
        ("assert False", Reason.WAITING, False),
        ("...", Reason.REQUIRED, False),
    ],
)
def test_the_deadline_interrupts_a_test_and_hides_no_earlier_failure(
    tmp_path, write, before, reason, has_passed
):
    write({"test_it.py": HANGS.format(before=before, handler="default_int_handler")})
    tests = ["test_it.py::test_before", "test_it.py::test_hangs"]
    summary = build(tmp_path, [candidate(test, reason=reason) for test in tests])
    assert summary.has_passed == has_passed
    assert f"Interrupted at the deadline: {tests[1]}" in summary.lines
    assert (tmp_path / "cleaned").exists()
    assert not record.read(record.machine_file())[tests[1]].passed_at


@pytest.mark.usefixtures("deadline_in_the_hang")
def test_a_test_that_ignores_the_interruption_is_killed_with_its_children(
    tmp_path, write, monkeypatch
):
    monkeypatch.setattr(running, "GRACE_S", 0.1)
    write({"test_it.py": HANGS.format(before="...", handler="SIG_IGN")})
    summary = build(tmp_path, [candidate("test_it.py::test_hangs")])
    assert "Ran 0 of 1 tests concerned by no change." in summary.lines
    until(lambda: state_of(int((tmp_path / "pid").read_text())) in ("", "Z"))
