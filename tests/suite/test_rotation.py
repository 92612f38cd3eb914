from __future__ import annotations

from collections import Counter

import pytest

from tests.suite.rotation import ALWAYS, BY_CASE, TURNS, share

FILE = """
    import pytest

    def test_quick(): ...

    @pytest.mark.slow
    @pytest.mark.parametrize("case", "ab")
    def test_slow(case): ...
"""


def test_consecutive_turns_run_each_test_of_a_tier_once_and_keep_files_together(
    pytester, run_suite, monkeypatch
):
    monkeypatch.setattr("tests.suite.rotation.TURNS", count := 10)
    pytester.makepyfile(**{f"test_{number}": FILE for number in range(2 * count)})

    def collected(*arguments):
        lines = run_suite("--collect-only", "-q", "--tier=slow", *arguments).outlines
        return [line for line in lines if "::" in line]

    turns = [collected(f"--turn={1000 + later}") for later in range(count)]
    assert sorted(test for turn in turns for test in turn) == sorted(collected())
    for turn in turns:
        assert list(Counter(test.partition("::")[0] for test in turn).values()) == [2, 2]


def test_some_tests_are_in_every_turn_and_the_cases_of_long_files_are_spread():
    cases = [f"{BY_CASE[0]}::test[{number}]" for number in range(2 * TURNS)]
    for turn in range(TURNS):
        kept = share([*cases, *ALWAYS], turn)
        assert kept >= set(ALWAYS)
        assert len(kept & set(cases)) == 2


def test_no_turn_is_empty_if_there_are_few_files():
    tests = ["a.py::test", "b.py::test"]
    assert [share(tests, turn) for turn in (2, 3)] == [{test} for test in tests]


@pytest.mark.parametrize("listed", ALWAYS + BY_CASE)
def test_what_is_listed_exists(pytestconfig, listed):
    file, _, name = listed.partition("::")
    assert f"def {name}" in (pytestconfig.rootpath / file).read_text()
