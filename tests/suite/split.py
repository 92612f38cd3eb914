"""With ``--dist each --split``, every process of xdist imports and runs only its own share of the files.

In xdist's other modes, each process imports all files, which takes a quarter of the quick tier's time. Shares by hash
are even enough for hundreds of short files, but not for the long ones of other tiers.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--split", action="store_true", help="split the files among xdist's processes")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return (
        True
        if collection_path.match("test_*.py") and not _is_own(collection_path, config)
        else None
    )


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Split the files that the command line names too, since pytest never ignores those."""
    others = {file for file in {item.path for item in items} if not _is_own(file, config)}
    items[:] = [item for item in items if item.path not in others]


def _is_own(file: Path, config: pytest.Config) -> bool:
    if not (config.getoption("split") and (worker := getattr(config, "workerinput", None))):
        return True
    share = zlib.crc32(bytes(file.relative_to(config.rootpath))) % worker["workercount"]
    return worker["workerid"] == f"gw{share}"


class _Total:
    """Gives pytest the number of all tests, for its progress and its exit code. xdist gives it that of one process."""

    def __init__(self, session: pytest.Session) -> None:
        self._session, self._count = session, 0

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids: Sequence[str]) -> None:
        self._count += len(ids)

    def pytest_runtest_logstart(self) -> None:
        self._session.testscollected = self._count


def pytest_sessionstart(session: pytest.Session) -> None:
    if session.config.getoption("split") and session.config.pluginmanager.has_plugin("dsession"):
        session.config.pluginmanager.register(_Total(session))
