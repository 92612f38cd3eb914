"""Lists the tests that ``make test`` does not run. As a pytest plugin, it writes them to the file of ``--list``."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from tests.ci.needs import DEPLOYMENTS
from tests.suite import tiers

DEPLOY = "deploy"
"""The tier of the tests in ``tests/deployments``, whatever their markers say."""


def list_tests(root: Path, file: Path) -> dict[str, str]:
    """Return the tier of each test by its id, in the order of collection.

    Raises:
        subprocess.CalledProcessError: pytest could not collect all tests, and has printed why.
    """
    options = ["-p", __name__, f"--list={file}", "--collect-only", "-qqq", "--strict-skips"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options], cwd=root, stdout=subprocess.PIPE, text=True
    )
    if done.returncode:
        print(done.stdout)
    done.check_returncode()
    return msgspec.json.decode(file.read_bytes(), type=dict[str, str])


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--list", type=Path)


def pytest_collection_finish(session: pytest.Session) -> None:
    tiers.check_markers(session.items)
    listed = {
        item.nodeid: DEPLOY if item.nodeid.startswith(DEPLOYMENTS) else tiers.tier_of(item)
        for item in session.items
    }
    others = {test: tier for test, tier in listed.items() if tier != tiers.QUICK}
    session.config.getoption("list").write_bytes(msgspec.json.encode(others))
