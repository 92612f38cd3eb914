"""Prints each test failure as soon as it happens.

pytest lists failures only at the end, which a build that times out never reaches.
"""

from __future__ import annotations

import pytest


class _Announcer:
    def __init__(self, terminal: pytest.TerminalReporter) -> None:
        self._terminal = terminal

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            crash = getattr(report.longrepr, "reprcrash", report.longrepr)
            cause = str(crash).partition("\n")[0]
            self._terminal.write(f"\nFailed: {report.nodeid}\n  {cause}\n", flush=True)


def pytest_sessionstart(session: pytest.Session) -> None:
    plugins = session.config.pluginmanager
    is_xdist_worker = hasattr(session.config, "workerinput")
    if (terminal := plugins.get_plugin("terminalreporter")) and not is_xdist_worker:
        plugins.register(_Announcer(terminal))
