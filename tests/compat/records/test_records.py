"""The records of earlier builds still give a report. "Changing what is stored" in ../README.md says what to do if not."""

import tarfile

import pytest

from distroml.cli.main import run
from tests.compat.archives import commit_of
from tests.compat.records.archives import archives
from tests.compat.versions import unpack

TOLD = {
    "state": ["2 runs continued one state", "with_steps.py failed", "with_steps.py completed"],
    "logs": ["killed.py completed", "1 restart", "rank 1 on host", "killed by SIGKILL"],
}


@pytest.mark.parametrize("folder", TOLD)
@pytest.mark.parametrize("archive", archives(), ids=commit_of)
def test_each_archive_gives_its_story_and_its_page(archive, folder, tmp_path, capsys):
    with tarfile.open(archive) as tar:
        unpack(tar, tmp_path)
    assert run(["report", str(tmp_path / folder), "--output", str(tmp_path / "page.html")]) == 0
    printed = capsys.readouterr()
    assert not printed.err
    assert [text for text in TOLD[folder] if text not in " ".join(printed.out.split())] == []
    assert '"line":' in (tmp_path / "page.html").read_text()
