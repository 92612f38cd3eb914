"""Records how long each test takes, and when it last passed. Builds choose their tests from this (`tests.ci`).

Every run of pytest appends to the machine's record, beside the cached references. `COMMITTED` carries the record to
machines that have none. Both hold one JSON line per `Entry`, and any lines can be merged in any order.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import time
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Literal

import msgspec
import pytest

from distroml.common.files import write_durably
from tests.suite.references import cache_folder

COMMITTED = Path(__file__).with_name("record.jsonl")
MAX_BYTES = 16 * 2**20
"""The size from which the machine's record is rewritten with one line per test."""

Outcome = Literal["passed", "failed", "skipped", "interrupted"]


class Entry(msgspec.Struct, frozen=True, omit_defaults=True):
    """The last run and the last pass of one test. Times are Unix times."""

    test: str
    outcome: Outcome
    seconds: float
    """The duration of the last run, with its fixtures. It is only a lower bound if the test was interrupted."""
    ran_at: int
    passed_at: int = 0
    passed_commit: str = ""


def machine_file() -> Path:
    return cache_folder() / "record.jsonl"


def read(*files: Path) -> dict[str, Entry]:
    """Merge the entries of these files. A missing file, or a line that a dying process left unfinished, adds nothing."""
    decoder = msgspec.json.Decoder(Entry)
    entries: dict[str, Entry] = {}
    for file in files:
        with contextlib.suppress(OSError):
            for line in file.read_bytes().splitlines():
                with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError):
                    entry = decoder.decode(line)
                    entries[entry.test] = merged(entries.get(entry.test, entry), entry)
    return entries


def merged(first: Entry, second: Entry) -> Entry:
    """Combine two entries of a test: the later run, and the later pass. The second wins a tie."""
    earlier, later = sorted((first, second), key=lambda entry: entry.ran_at)
    passed = max(later, earlier, key=lambda entry: entry.passed_at)
    is_whole = later.outcome in ("passed", "failed")
    return msgspec.structs.replace(
        later,
        # An interruption does not clear a failure.
        outcome=later.outcome if is_whole or earlier.outcome != "failed" else "failed",
        seconds=later.seconds if is_whole else max(earlier.seconds, later.seconds),
        passed_at=passed.passed_at,
        passed_commit=passed.passed_commit,
    )


def append(file: Path, entries: Iterable[Entry]) -> None:
    with contextlib.suppress(OSError):  # a home that cannot be written fails no test
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open("ab", buffering=0) as lines:
            lines.write(_encoded(entries))


def write(file: Path, entries: Iterable[Entry]) -> None:
    lines = _encoded(sorted(entries, key=lambda entry: entry.test))
    write_durably(file, lines, mode=0o644, overwrite=True)


def _encoded(entries: Iterable[Entry]) -> bytes:
    return msgspec.json.Encoder().encode_lines(list(entries))


class _Recorder:
    def __init__(self, file: Path, commit: str) -> None:
        self._file, self._commit = file, commit
        self._started_s: dict[str, float] = {}
        self._reports: defaultdict[str, list[pytest.TestReport]] = defaultdict(list)

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._started_s[nodeid] = time.monotonic()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reports[report.nodeid].append(report)
        if report.failed:  # at once, since the teardown may never end
            self._add(report.nodeid, "failed", report.duration)

    def pytest_runtest_logfinish(self, nodeid: str) -> None:
        self._started_s.pop(nodeid, None)
        reports = self._reports.pop(nodeid, [])
        seconds = sum(report.duration for report in reports)
        if any(report.failed for report in reports):
            self._add(nodeid, "failed", seconds)
        elif any(report.passed and report.when == "call" for report in reports):
            self._add(nodeid, "passed", seconds)
        elif any(report.skipped for report in reports):
            self._add(nodeid, "skipped", seconds)

    def pytest_keyboard_interrupt(self) -> None:
        for test, started_s in self._started_s.items():
            self._add(test, "interrupted", time.monotonic() - started_s)

    def pytest_sessionfinish(self) -> None:
        # A line that another run appends meanwhile is lost, and its test merely runs again.
        with contextlib.suppress(OSError):
            if self._file.stat().st_size > MAX_BYTES:
                write(self._file, read(self._file).values())

    def _add(self, test: str, outcome: Outcome, seconds: float) -> None:
        now = int(time.time())
        passed = (now, self._commit) if outcome == "passed" else ()
        append(self._file, [Entry(test, outcome, round(seconds, 2), now, *passed)])


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--record", type=Path, help="record the results here, not in the machine's file"
    )


def pytest_sessionstart(session: pytest.Session) -> None:
    config = session.config
    file = config.getoption("record")
    # Tests that start pytest do so on a mutant or on other versions, which says nothing about this commit.
    is_nested = file is None and "PYTEST_CURRENT_TEST" in os.environ
    if not (is_nested or hasattr(config, "workerinput")):
        config.pluginmanager.register(_Recorder(file or machine_file(), head(config.rootpath)))


def head(root: Path) -> str:
    """Return the commit that is checked out, or an empty string without git."""
    with contextlib.suppress(OSError):
        command = ["git", "rev-parse", "--verify", "--quiet", "--short=10", "HEAD"]
        return subprocess.run(command, cwd=root, capture_output=True, text=True).stdout.strip()
    return ""
