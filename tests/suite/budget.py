"""Says when the quick tier takes more than five minutes, and lists the tests in it that have become slow.

Neither fails anything, since times depend on the machine. Tests with the marker ``quick`` are allowed to take long, so
only their total time is shown.
"""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from pathlib import Path

import pytest

from tests.suite.tiers import QUICK

TIER_S = 300.0
_OVERRUN = "build/quick-tier-overrun"
"""The file that keeps the warning about the last run for the end of a build, where people look."""
_STARTED_S = pytest.StashKey[float]()


def last_overrun(root: Path) -> str:
    """Return the warning about the last run of the quick tier, or an empty string if it was fast enough."""
    with contextlib.suppress(FileNotFoundError):
        return (root / _OVERRUN).read_text()
    return ""


def pytest_configure(config: pytest.Config) -> None:
    config.stash[_STARTED_S] = time.monotonic()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--budget",
        type=float,
        default=2.0,
        metavar="SECONDS",
        help="list the quick tests that take longer, with their fixtures",
    )


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    if config.getoption("tier") != QUICK or hasattr(config, "workerinput"):
        return
    marked: Counter[str] = Counter()
    unmarked: Counter[str] = Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds = marked if QUICK in report.keywords else unmarked
                seconds[report.nodeid] += report.duration
    budget_s = config.getoption("budget")
    if over := [(test, took_s) for test, took_s in unmarked.most_common() if took_s > budget_s]:
        terminalreporter.section(f"quick tests that took more than {budget_s:g} s")
        for test, took_s in over:
            terminalreporter.line(f"{took_s:6.1f} s  {test}")
        terminalreporter.line("Make them faster, or mark them with pytest.mark.integration.")
    if marked:
        terminalreporter.line(
            f"{len(marked)} marked quick took {marked.total():.0f} s, and the others {unmarked.total():.0f} s."
        )
    _warn_of_overrun(terminalreporter, config)


def _warn_of_overrun(terminal: pytest.TerminalReporter, config: pytest.Config) -> None:
    file = config.rootpath / _OVERRUN
    file.unlink(missing_ok=True)
    if (took_s := time.monotonic() - config.stash[_STARTED_S]) > TIER_S:
        warning = (
            f"Warning: `make test` took {took_s:.0f} s, and should take at most {TIER_S:.0f} s on two cores. "
            "Make its slowest tests faster, or mark them with pytest.mark.integration."
        )
        terminal.line(warning, yellow=True)
        file.parent.mkdir(exist_ok=True)
        file.write_text(warning)
