from __future__ import annotations

from pathlib import Path

import pytest

from tests.suite import logs

TESTS = """
    from pathlib import Path

    import pytest

    from tests.suite.scratch import scratch_directory

    @pytest.fixture(scope="module")
    def cluster(tmp_path_factory):
        (tmp_path_factory.mktemp("cluster") / "node.log").write_text("elected")

    @pytest.fixture
    def worker(tmp_path):
        (tmp_path / "rank.log").write_text("a very long log: step 7")
        (tmp_path / "err").write_text("killed")
        (tmp_path / "weights.bin").write_text("0")
        with scratch_directory() as directory:
            Path("scratch").write_text(directory)
            Path(directory, "worker.log").write_text("parked")
        print("printed before")
        assert PHASE != "setup", "the cause"
        yield
        assert PHASE != "teardown", "the cause"

    def test_passes(cluster, tmp_path):
        (tmp_path / "other.log").write_text("unrelated")

    def test_fails(cluster, worker):
        assert PHASE != "call", "the cause"
"""


@pytest.mark.parametrize("phase", ["setup", "call", "teardown"])
def test_a_failure_keeps_its_report_and_its_own_logs(pytester, run_suite, monkeypatch, phase):
    monkeypatch.setattr(logs, "MAX_LOG_BYTES", 7)
    pytester.makepyfile(test_it=TESTS.replace("PHASE", repr(phase)))
    result = run_suite()
    (folder,) = (pytester.path / logs.FOLDER).iterdir()
    assert str(folder) in result.outlines
    kept = {file.name: file.read_text() for file in folder.rglob("*") if file.is_file()}
    report = kept.pop("report.txt")
    assert "AssertionError: the cause" in report
    assert "Captured stdout setup\nprinted before" in report
    assert kept.pop("err") == "killed"
    assert kept == {"node.log": "elected", "rank.log": " step 7", "worker.log": "parked"}
    assert not Path((pytester.path / "scratch").read_text()).exists()


def test_a_later_failure_leaves_the_earlier_one(pytester, run_suite):
    pytester.makepyfile(test_it="def test_fails(): assert False")
    run_suite()
    run_suite()
    assert len(list((pytester.path / logs.FOLDER).glob("*/report.txt"))) == 2


def test_a_folder_that_cannot_be_written_does_not_hide_the_failure(pytester, run_suite):
    pytester.makepyfile(test_it="def test_fails(): assert False")
    (pytester.path / "build").touch()
    result = run_suite()
    result.assert_outcomes(failed=1)
    result.stdout.fnmatch_lines(["They could not be kept: *"])
