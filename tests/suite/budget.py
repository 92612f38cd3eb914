"""Lists the quick tests that have become slow, after a run of the quick tier.

The list fails nothing, since times depend on the machine. Tests with the marker ``quick`` are allowed to take long, so
only their total time is shown.
"""

from __future__ import annotations

from collections import Counter

import pytest

from tests.suite.tiers import QUICK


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
    if config.getoption("tier") != QUICK:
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
