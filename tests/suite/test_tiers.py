from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.suite.tiers import may_have_quick_tests

SUITE = {
    "test_plain": """
        import pytest

        def test_unmarked(): ...

        @pytest.mark.slow
        def test_slow(): ...

        @pytest.mark.quick("b")
        @pytest.mark.parametrize("case", ["a", "b", pytest.param("c", marks=pytest.mark.slow)])
        def test_matrix(case): ...

        @pytest.mark.quick("a")
        @pytest.mark.integration
        @pytest.mark.parametrize("case", ["a", "b", pytest.param("c", marks=pytest.mark.slow)])
        def test_three(case): ...

        @pytest.mark.namespaces
        def test_needs_root(): ...
    """,
    "test_real": """
        import pytest

        pytestmark = pytest.mark.slow

        def test_unmarked(): ...

        @pytest.mark.quick
        def test_quick(): ...

        @pytest.mark.integration("a")
        @pytest.mark.parametrize("case", "ab")
        def test_matrix(case): ...

        @pytest.mark.frameworks
        def test_needs_packages(): ...
    """,
}


def collected(result):
    return {line.removeprefix("test_") for line in result.outlines if "::" in line}


def test_each_test_is_in_exactly_one_tier(pytester, run_suite):
    pytester.makepyfile(**SUITE)
    quick = collected(run_suite("--collect-only", "-q", "--tier=quick"))
    slow = collected(run_suite("--collect-only", "-q", "--tier=slow"))
    integration = collected(run_suite("--collect-only", "-q", "--tier=integration"))
    assert quick == {
        "plain.py::test_unmarked",
        "plain.py::test_matrix[b]",
        "plain.py::test_three[a]",
        "real.py::test_quick",
    }
    assert integration == {
        "plain.py::test_three[b]",
        "plain.py::test_needs_root",
        "real.py::test_matrix[a]",
    }
    assert slow == collected(run_suite("--collect-only", "-q")) - quick - integration
    assert len(slow) == 7


@pytest.mark.integration
@pytest.mark.parametrize("marker", ["frameworks", "integration", "slow"])
def test_the_quick_tier_does_not_import_the_files_of_others(pytester, run_suite, marker):
    pytester.makepyfile(
        test_plain="def test_it(): ...",
        test_other=f"import pytest, missing\npytestmark = [\n    pytest.mark.{marker},\n]",
    )
    run_suite("--tier=quick").assert_outcomes(passed=1)
    run_suite("--tier=integration").assert_outcomes(errors=1)


def test_a_quick_test_that_the_quick_tier_would_miss_is_refused(pytester, run_suite):
    hidden = SUITE["test_real"].replace("pytest.mark.quick", "getattr(pytest.mark, 'quick')")
    pytester.makepyfile(test_real=hidden)
    result = run_suite("--tier=integration")
    assert result.ret == pytest.ExitCode.USAGE_ERROR
    result.stderr.fnmatch_lines(["*test_real.py has a quick test, but*"])


def test_a_marker_that_names_no_case_is_refused(pytester, run_suite):
    pytester.makepyfile(test_plain=SUITE["test_plain"].replace('quick("b")', 'quick("d")'))
    result = run_suite("--tier=quick")
    assert result.ret == pytest.ExitCode.USAGE_ERROR
    result.stderr.fnmatch_lines(["*test_matrix has no case d. Name one of these*: a, b*"])


def test_files_with_quick_tests_import_no_framework() -> None:
    """Search the source for these imports, which would fail only in a fresh environment.

    A developer's environment usually has the packages.
    """
    tests = Path(__file__).parents[1]
    project = tomllib.loads((tests.parent / "pyproject.toml").read_text())["project"]
    extra = [Requirement(one).name for one in project["optional-dependencies"]["frameworks"]]
    names = "|".join([*extra, "pandas", "torchmetrics"]).replace("-", "_")
    importing = [
        file
        for file in tests.rglob("test_*.py")
        if re.search(rf"\n(import|from) ({names})\b", file.read_text().partition("\n\n\n")[0])
    ]
    quick = [one for one in importing if may_have_quick_tests(one)]
    assert importing
    assert [one for one in quick if "deployments" not in one.parts] == []
