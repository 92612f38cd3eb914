from __future__ import annotations

import pytest

pytestmark = pytest.mark.integration

FILE = """
    import os

    with open("imports", "a") as imports:
        print(__name__, file=imports)

    def test_it(): assert __name__ != os.environ.get("FAILS")
    def test_other(): ...
"""


@pytest.fixture
def run_split(pytester, pytestconfig, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_PLUGINS", "xdist.plugin,tests.suite.split")
    monkeypatch.setenv("PYTHONPATH", str(pytestconfig.rootpath))
    pytester.makepyfile(**{f"test_{number}": FILE for number in range(12)})
    options = "-n3", "--dist=each", "--split", "--max-worker-restart=0"
    return lambda *arguments: pytester.runpytest_subprocess(*options, *arguments)


def test_each_file_is_imported_and_run_once(pytester, run_split, monkeypatch):
    monkeypatch.setenv("FAILS", "test_7")
    result = run_split()
    result.assert_outcomes(passed=23, failed=1)
    assert result.ret == pytest.ExitCode.TESTS_FAILED
    assert len((pytester.path / "imports").read_text().split()) == 12


def test_a_named_file_runs_once_while_the_other_processes_have_nothing_to_do(run_split):
    result = run_split("test_3.py")
    result.assert_outcomes(passed=2)
    assert result.ret == pytest.ExitCode.OK


def test_a_process_that_dies_fails_the_run(pytester, run_split):
    pytester.makepyfile(test_3="import os\ndef test_it(): os._exit(0)\ndef test_later(): ...")
    assert run_split().ret != pytest.ExitCode.OK
