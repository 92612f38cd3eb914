"""What a build makes of a real repository's history."""

from __future__ import annotations

import subprocess

import pytest

from tests.ci.candidates import gather
from tests.ci.planning import Reason
from tests.suite.record import Entry

pytestmark = pytest.mark.integration

HTTP, LAUNCHER = "tests/http/test_a.py::test", "tests/launcher/test_a.py::test"
FILES = {
    "distroml/http/server.py": "serves",
    "distroml/launcher/run.py": "runs",
    "tests/http/test_a.py": "",
    "tests/launcher/test_a.py": "",
}


@pytest.fixture
def commit(tmp_path, write):
    def git(*arguments):
        command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com", *arguments]
        return subprocess.check_output(command, cwd=tmp_path, text=True).strip()

    def commit(files):
        write(files)
        git("add", "--all")
        git("commit", "--quiet", "--no-gpg-sign", "--message", "Change")
        return git("rev-parse", "HEAD")

    git("init", "--quiet")
    return commit


def changes(root, release, **passed_commits):
    record = {
        test: Entry(test, "passed", 1, 1, 1, passed_commits[name])
        for name, test in (("http", HTTP), ("launcher", LAUNCHER))
        if name in passed_commits
    }
    candidates = gather(root, dict.fromkeys([HTTP, LAUNCHER], "slow"), record, (), release)
    return [one.change and (one.change.path, one.change.age) for one in candidates]


def test_a_change_counts_for_a_test_until_it_has_passed_on_it(tmp_path, commit):
    release = commit(FILES)
    assert changes(tmp_path, release) == [None, None]
    first = commit({"distroml/http/größer als.py": ""})
    commit({"LICENSE": ""})
    expected = [("distroml/http/größer als.py", 2), None]
    assert changes(tmp_path, release) == expected
    assert changes(tmp_path, release, http=release) == expected
    assert changes(tmp_path, release, http="0123456789") == expected
    assert changes(tmp_path, release, http=first) == [None, None]


def test_an_uncommitted_move_concerns_both_folders(tmp_path, commit):
    release = commit(FILES)
    (tmp_path / "distroml/http/server.py").rename(tmp_path / "distroml/launcher/server.py")
    expected = [("distroml/http/server.py", 0), ("distroml/launcher/server.py", 0)]
    assert changes(tmp_path, release) == expected


def test_without_history_every_test_waits_and_a_failed_one_runs_again(tmp_path, write):
    write(FILES)
    tiers, record = dict.fromkeys([HTTP, LAUNCHER], "slow"), {HTTP: Entry(HTTP, "failed", 1, 1)}
    reasons = [one.reason for one in gather(tmp_path, tiers, record, (), "0123456789")]
    assert reasons == [Reason.FAILED, Reason.WAITING]


def test_a_test_needs_the_packages_of_the_helpers_that_its_conftest_imports(tmp_path, write):
    write(FILES | {"tests/stacks/environments.py": "", "tests/http/conftest.py": "import tests.b"})
    write({"tests/b.py": "def later():\n    from tests.stacks import environments"})
    candidates = gather(tmp_path, dict.fromkeys([HTTP, LAUNCHER], "slow"), {}, (), "")
    assert [one.targets for one in candidates] == [("stacks",), ()]
