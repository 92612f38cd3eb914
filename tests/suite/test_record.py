from __future__ import annotations

import pytest

from tests.suite import record
from tests.suite.record import Entry

TESTS = """
    import pytest

    @pytest.fixture
    def broken():
        yield
        raise OSError

    def test_passes(): ...
    def test_fails(): assert False
    def test_fails_in_teardown(broken): ...
    def test_skips(): pytest.skip()
    def test_is_interrupted(): raise KeyboardInterrupt
    def test_never_starts(): ...
"""
REPORTED_TIMES = """
    import pytest

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(item):
        report = yield
        report.duration = 2.0
        return report
"""
PASSED = Entry("test", "passed", 30.0, ran_at=1, passed_at=1, passed_commit="abc")


def test_each_test_is_recorded_with_its_fixtures_and_only_a_pass_has_a_commit(
    pytester, run_suite, monkeypatch
):
    monkeypatch.setattr(record, "head", lambda root: "abc")
    pytester.makeconftest(REPORTED_TIMES)
    pytester.makepyfile(test_it=TESTS)
    run_suite("--record=record", no_reraise_ctrlc=True)
    entries = {test[17:]: entry for test, entry in record.read(pytester.path / "record").items()}
    assert {name: (entry.outcome, entry.passed_commit) for name, entry in entries.items()} == {
        "passes": ("passed", "abc"),
        "fails": ("failed", ""),
        "fails_in_teardown": ("failed", ""),
        "skips": ("skipped", ""),
        "is_interrupted": ("interrupted", ""),
    }
    assert entries["passes"].seconds == 6.0


def test_only_a_run_that_no_test_started_is_in_the_machines_record(
    pytester, run_suite, monkeypatch
):
    monkeypatch.setenv("XDG_CACHE_HOME", str(pytester.path))
    pytester.makepyfile(test_it="def test_it(): ...")
    run_suite()
    assert not record.read(record.machine_file())
    monkeypatch.delenv("PYTEST_CURRENT_TEST", raising=False)
    run_suite()
    assert list(record.read(record.machine_file())) == ["test_it.py::test_it"]


@pytest.mark.parametrize(
    ("later", "outcome", "seconds"),
    [
        ([("failed", 5.0)], "failed", 5.0),
        ([("interrupted", 5.0)], "interrupted", 30.0),
        ([("interrupted", 90.0)], "interrupted", 90.0),
        ([("failed", 5.0), ("interrupted", 1.0)], "failed", 5.0),
    ],
)
def test_later_runs_keep_the_last_pass_whichever_file_has_them(tmp_path, later, outcome, seconds):
    record.append(tmp_path / "a", [PASSED])
    record.append(tmp_path / "b", [Entry("test", *run, at) for at, run in enumerate(later, 2)])
    expected = Entry("test", outcome, seconds, 1 + len(later), passed_at=1, passed_commit="abc")
    for names in ("ab", "ba"):
        assert record.read(*(tmp_path / name for name in names)) == {"test": expected}


def test_damaged_lines_and_missing_files_are_passed_over(tmp_path):
    (tmp_path / "a").write_bytes(b'<<<<<<< HEAD\r\n{"test": "\xff"}\n{"test": "cut\n')
    record.append(tmp_path / "a", [PASSED])
    assert record.read(tmp_path / "a", tmp_path / "missing") == {"test": PASSED}


def test_a_record_does_not_grow_without_bound(pytester, run_suite, monkeypatch):
    monkeypatch.setattr(record, "MAX_BYTES", 1000)
    record.append(file := pytester.path / "record", [PASSED] * 100)
    pytester.makepyfile(test_it="def test_it(): ...")
    run_suite("--record=record")
    assert len(file.read_text().splitlines()) == len(record.read(file)) == 2


def test_a_record_that_cannot_be_written_fails_no_test(pytester, run_suite):
    pytester.makepyfile(test_it="def test_it(): ...")
    assert run_suite("--record=test_it.py/record").ret == pytest.ExitCode.OK
