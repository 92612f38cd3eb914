"""The records of earlier builds still give a report. "Changing what is stored" in ../README.md says what to do if not."""

import tarfile

import pytest

from distroml.cli.main import run
from tests.compat.records.archives import archives
from tests.compat.versions import unpack

TOLD = {
    "state": ["2 runs continued one state", "with_steps.py failed", "with_steps.py completed"],
    "logs": ["killed.py completed", "1 restart", "rank 1 on host", "killed by SIGKILL"],
}


@pytest.mark.parametrize("folder", TOLD)
def test_each_archive_gives_its_story_and_its_page(folder, tmp_path, capsys):
    assert archives()
    for archive in archives():
        with tarfile.open(archive) as tar:
            unpack(tar, place := tmp_path / archive.name)
        assert run(["report", str(place / folder), "--output", str(place / "page.html")]) == 0
        printed = capsys.readouterr()
        assert not printed.err
        assert [text for text in TOLD[folder] if text not in " ".join(printed.out.split())] == []
        assert '"line":' in (place / "page.html").read_text()
