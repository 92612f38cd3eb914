from __future__ import annotations

from tests.suite import budget

REPORTED_TIMES = """
    import pytest

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(item):
        report = yield
        report.duration = 0.1 if item.name == "test_short" else 0.7
        return report
"""
TESTS = """
    import pytest

    def test_short(): ...
    def test_grown(): ...

    @pytest.mark.quick
    def test_recovery(): ...
"""


def test_quick_tests_over_the_budget_are_listed_and_pass(pytester, run_suite):
    pytester.makeconftest(REPORTED_TIMES)
    pytester.makepyfile(test_it=TESTS)
    result = run_suite("--tier=quick")
    result.assert_outcomes(passed=3)
    assert [line for line in result.outlines if "::" in line] == [
        "   2.1 s  test_it.py::test_grown"
    ]
    result.stdout.fnmatch_lines(["1 marked quick took 2 s*"])
    run_suite("--tier=quick", "--budget=3").stdout.no_fnmatch_line("*test_grown*")


def test_a_tier_that_took_too_long_passes_with_a_warning_that_is_kept_until_the_next_run(
    pytester, run_suite, monkeypatch
):
    pytester.makepyfile(test_it=TESTS)
    monkeypatch.setattr(budget, "TIER_S", 0)
    result = run_suite("--tier=quick")
    result.assert_outcomes(passed=3)
    assert budget.last_overrun(pytester.path).startswith("Warning: `make test` took")
    assert budget.last_overrun(pytester.path) in result.outlines
    monkeypatch.setattr(budget, "TIER_S", float("inf"))
    run_suite("--tier=quick").stdout.no_fnmatch_line("Warning*")
    assert not budget.last_overrun(pytester.path)
