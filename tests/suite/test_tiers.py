from __future__ import annotations

import pytest

SUITE = {
    "test_plain": """
        import pytest

        def test_unmarked(): ...

        @pytest.mark.slow
        def test_slow(): ...

        @pytest.mark.quick("b")
        @pytest.mark.parametrize("case", ["a", "b", pytest.param("c", marks=pytest.mark.slow)])
        def test_matrix(case): ...
    """,
    "test_real": """
        import pytest

        pytestmark = pytest.mark.slow

        def test_unmarked(): ...

        @pytest.mark.quick
        def test_quick(): ...
    """,
}


def collected(result):
    return {line.removeprefix("test_") for line in result.outlines if "::" in line}


def test_each_test_is_in_exactly_one_tier(pytester, run_suite):
    pytester.makepyfile(**SUITE)
    quick = collected(run_suite("--collect-only", "-q", "--tier=quick"))
    slow = collected(run_suite("--collect-only", "-q", "--tier=slow"))
    assert quick == {"plain.py::test_unmarked", "plain.py::test_matrix[b]", "real.py::test_quick"}
    assert slow == collected(run_suite("--collect-only", "-q")) - quick
    assert len(slow) == 4


def test_a_marker_that_names_no_case_is_refused(pytester, run_suite):
    pytester.makepyfile(test_plain=SUITE["test_plain"].replace('quick("b")', 'quick("d")'))
    result = run_suite("--tier=quick")
    assert result.ret == pytest.ExitCode.USAGE_ERROR
    result.stderr.fnmatch_lines(["*test_matrix has no case d. Name one of these*: a, b*"])
