"""With ``--strict-skips``, as in the build, a test fails if it skips and `EXPECTED` does not list it with that reason.

A skip is right on a laptop that lacks root or a program. In the build it means that something is no longer checked.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import TypeVar

import pytest

_GROUP = "tests/runtime/training/communication"
EXPECTED: dict[str, tuple[str, ...]] = {
    f"{_GROUP}/test_launched.py::test_all_calls_work_under_mpirun": (
        "needs mpirun and a torch that was built with MPI",
    ),
    "tests/bench/test_recovery.py::test_torchft_goes_on_without_a_killed_group_and_takes_it_in_again": (
        "torchft is not installed",
    ),
}
"""The allowed skips: for each file or test, the prefixes of the reasons for which it may skip.

The published torch has no MPI. torchft is only a baseline for benchmarks, and whoever runs them installs it by hand.
"""

_Report = TypeVar("_Report", pytest.TestReport, pytest.CollectReport)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--strict-skips", action="store_true", help="fail on skips that tests/suite does not list"
    )


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return _judged((yield), item.config)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Check the skip of a whole module, which a top-level ``importorskip`` causes before any test exists."""
    return _judged((yield), collector.config)


def _judged(report: _Report, config: pytest.Config) -> _Report:
    if not (report.skipped and config.getoption("strict_skips")):
        return report
    if hasattr(report, "wasxfail"):  # checks as little as a skip does
        reason = report.wasxfail
        del report.wasxfail
    else:
        reason = report.longrepr[2].removeprefix("Skipped: ")
    if not is_expected(report.nodeid, reason):
        report.outcome = "failed"
        report.longrepr = (
            f"Skipped, which the build does not expect: {reason}\n"
            "Have the Makefile install what it needs, or list it with this reason in tests/suite/skips.py."
        )
    return report


def is_expected(test: str, reason: str) -> bool:
    places = (test.partition("::")[0], test.partition("[")[0])
    return any(reason.startswith(EXPECTED.get(place, ())) for place in places)
