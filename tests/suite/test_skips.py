from __future__ import annotations

from pathlib import Path

import pytest

from tests.suite import skips

ROOT = Path(__file__).parents[2]
WAYS = {
    "marker": "@pytest.mark.skipif(True, reason='no oven')\ndef test_it(): ...",
    "call": "def test_it(): pytest.skip('no oven')",
    "fixture": "@pytest.fixture\ndef oven(): pytest.skip('no oven')\ndef test_it(oven): ...",
    "module": "pytest.importorskip('oven', reason='no oven')\ndef test_it(): ...",
    "xfail": "@pytest.mark.xfail(reason='no oven')\ndef test_it(): assert False",
}
PASSED = (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED)


@pytest.mark.integration
@pytest.mark.parametrize("way", WAYS)
def test_the_build_fails_on_a_skip_unless_it_is_listed_with_its_reason(
    way, pytester, run_suite, monkeypatch
):
    pytester.makepyfile(test_cake=f"import pytest\n{WAYS[way]}")
    assert run_suite().ret in PASSED

    monkeypatch.setattr(skips, "EXPECTED", {"test_cake.py": ("no eggs",), "other.py": ("no oven",)})
    result = run_suite("--strict-skips")
    assert result.ret not in PASSED
    result.stdout.fnmatch_lines(["*the build does not expect: no oven"])

    monkeypatch.setattr(skips, "EXPECTED", {"test_cake.py": ("no oven",)})
    assert run_suite("--strict-skips").ret in PASSED


@pytest.mark.parametrize("place", skips.EXPECTED)
def test_what_is_listed_exists(place):
    file, _, test = place.partition("::")
    assert f"def {test}" in (ROOT / file).read_text()
