"""Keeps the report of each failed test, and the logs of its processes, in a new folder of ``build/failed-tests``.

Logs are looked for in the test's ``tmp_path``, in what its module's fixtures got from ``tmp_path_factory``, and in each
`scratch_directory`. Later runs leave the folder alone, since a rare failure may not come again.
"""

from __future__ import annotations

import contextlib
import os
import re
import tempfile
import time
from collections.abc import Generator, Iterable, Iterator
from pathlib import Path

import pytest

from tests.suite import scratch

FOLDER = "build/failed-tests"
MAX_LOGS = 200
"""The maximum number of logs kept for one failure. The newest are kept."""
MAX_LOG_BYTES = 2**20
"""The maximum size of a kept log. A longer log loses its beginning."""
_LOG_NAME = re.compile(r"(^|\.)(log|out|err)(\.\d+)?$")
_FACTORY = pytest.StashKey[tuple[Path, set[str]]]()
"""The base directory of ``tmp_path_factory``, and those of its entries that belong to earlier tests."""


@pytest.fixture(scope="module", autouse=True)
def _note_earlier_directories(
    tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config
) -> None:
    base = tmp_path_factory.getbasetemp()
    pytestconfig.stash[_FACTORY] = base, set(os.listdir(base))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol() -> Generator[None, object, object]:
    with scratch.postponed_removal():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Function,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    base, earlier = item.config.stash.get(_FACTORY, (None, set()))
    if report.failed:
        own = [path for path in base.iterdir() if path.name not in earlier] if base else []
        try:
            where = str(_keep(report, [*own, *scratch.existing], item.config.rootpath / FOLDER))
        except OSError as error:
            where = f"They could not be kept: {error}"
        report.sections.append(("report and logs", where))
    if report.when == "teardown" and (tmp_path := item.funcargs.get("tmp_path")):
        earlier.add(tmp_path.name)
    return report


def _keep(report: pytest.TestReport, directories: Iterable[Path], parent: Path) -> Path:
    parent.mkdir(parents=True, exist_ok=True)
    name = re.sub(r"\W+", "-", report.nodeid.partition("::")[2], flags=re.ASCII)[:100].strip("-")
    folder = Path(tempfile.mkdtemp(prefix=f"{time.strftime('%Y%m%d-%H%M%S')}-{name}-", dir=parent))
    sections = [(f"{report.nodeid} ({report.when})", report.longreprtext), *report.sections]
    text = "".join(f"==== {title}\n{content}\n" for title, content in sections)
    (folder / "report.txt").write_text(text, errors="backslashreplace")
    for _, log, directory in sorted(_logs(directories), reverse=True)[:MAX_LOGS]:
        # The process that writes the log may still be running, and may remove it.
        with contextlib.suppress(FileNotFoundError, PermissionError), log.open("rb") as source:
            source.seek(max(0, log.stat().st_size - MAX_LOG_BYTES))
            copy = folder / log.relative_to(directory.parent)
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(source.read(MAX_LOG_BYTES))
    return folder


def _logs(directories: Iterable[Path]) -> Iterator[tuple[float, Path, Path]]:
    """Yield the time of the last write, the path and the searched directory of each log."""
    for directory in directories:
        for parent, _, names in () if directory.is_symlink() else os.walk(directory):
            for log in (Path(parent, name) for name in names if _LOG_NAME.search(name)):
                with contextlib.suppress(OSError):
                    if log.is_file():
                        yield log.stat().st_mtime, log, directory
