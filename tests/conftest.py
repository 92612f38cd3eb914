"""Plugins, settings and fixtures shared by all tests."""

from __future__ import annotations

import atexit
import gc
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import settings

pytest_plugins = [
    "pytester",
    "tests.suite.tiers",
    "tests.suite.areas",
    "tests.suite.budget",
    "tests.suite.failures",
    "tests.suite.logs",
    "tests.suite.record",
    "tests.suite.skips",
    "tests.suite.split",
]

# Machines are shared and noisy, so no example has a deadline; on the build machine each run sees the same examples.
settings.register_profile("shared", deadline=None, derandomize="CI" in os.environ)
settings.load_profile("shared")

# Neither tests nor the programs that they start may use the login of whoever runs them. Nothing can be saved here.
os.environ["DISTROML_CREDENTIALS_FILE"] = f"{os.devnull}/credentials.json"
for _name in ("TOKEN", "TOKEN_FILE", "CA_FILE", "ALLOW_HTTP", "PROJECT"):
    os.environ.pop(f"DISTROML_{_name}", None)

# The records of the tests' runs must not displace those of whoever runs them.
os.environ["XDG_STATE_HOME"] = tempfile.mkdtemp(prefix="state-of-tests-")
atexit.register(shutil.rmtree, os.environ["XDG_STATE_HOME"], ignore_errors=True)

# A shell's background job ignores SIGINT, and so would the programs to which the tests send Ctrl-C.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

LONG = (
    "scripts",
    "compat/test_rolling.py",
    "runtime/worker",
    "integration/test_deaths.py",
    "integration/test_strategies.py",
    "compat",
    "bench",
    "chaos",
    "integration",
    "runtime/workspace/isolation",
    "runtime/script",
    "mutants",
    "runtime/training/strategies",
    "runtime/checkpoint/test_crashes.py",
    "examples",
    "node/features/test_tracing.py",
    "runtime/storage/stores/test_stores.py",
    "runtime/training",
)
"""Path prefixes of the tests that start many processes, slowest first.

They run in this order, so that no pytest process of a tier ends long after the others.
"""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the long test files first, so that the short ones fill the remaining time."""
    here = Path(__file__).parent

    def turn(item: pytest.Item) -> int:
        path = item.path.relative_to(here).as_posix()
        return next((at for at, long in enumerate(LONG) if path.startswith(long)), len(LONG))

    items.sort(key=turn)


def pytest_collection() -> None:
    gc.disable()  # imported modules never become garbage


def pytest_collection_finish() -> None:
    gc.enable()
    gc.freeze()  # with torch and all tests imported, each full collection would take half a second
    if torch := sys.modules.get("torch"):
        torch.set_num_threads(1)  # as in a worker; idle threads would spin while other tests run


@pytest.fixture
def first_arithmetic(monkeypatch):
    """Use arithmetic version 1, as for a job that began before feature level 9."""
    monkeypatch.setattr("distroml.runtime.training.state.arithmetic_flags._version", 1)


@pytest.fixture
def second_arithmetic(monkeypatch):
    """Use arithmetic version 2, as for a job that began under release d87c5ace."""
    monkeypatch.setattr("distroml.runtime.training.state.arithmetic_flags._version", 2)


@pytest.fixture
def warning_job(monkeypatch):
    """Act as a job without ``strict`` that has not yet logged a decision or a warning about an adapter."""
    for name, value in (("_is_strict", False), ("_decided", set()), ("_warned", set())):
        monkeypatch.setattr(f"distroml.runtime.training.state.guesses.{name}", value)


@pytest.fixture
def strict_job(warning_job, monkeypatch):
    """Act as a job that sets ``strict``."""
    monkeypatch.setattr("distroml.runtime.training.state.guesses._is_strict", True)


@pytest.fixture(scope="session", autouse=True)
def runner_is_a_library() -> Iterator[None]:
    """Keep searches for the user's variables out of pytest, which is the script of this process."""
    from distroml.runtime.training.state.values.variables import user_code

    real = user_code._script_package
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(user_code, "_script_package", lambda: real().replace("pytest", ""))
        yield


@pytest.fixture(autouse=True)
def _forget_data_generators():
    """Forget the random generators found in a test's data, so that the next test does not seed them.

    A worker needs no such reset, since it runs only one job.
    """
    yield
    if module := sys.modules.get("distroml.runtime.training.batches.data_generators"):
        module.keep_data_generators([], [])
