"""What today's results are compared with comes from the earlier commit, and from this machine."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from tests.compat import references
from tests.compat.versions import FIRST, last_at_level, need_package
from tests.warm.client import ADDRESS, TIMEOUT_S, fork, warm_earlier


async def test_a_result_is_computed_once_unless_its_file_is_damaged(tmp_path: Path) -> None:
    file, results = tmp_path / "cache" / "one.json", iter("12")

    async def compute() -> references.Digests:
        return {"job": next(results)}

    assert [await references.kept(file, compute) for _ in range(2)] == [{"job": "1"}] * 2
    file.write_text('{"job": ')
    assert await references.kept(file, compute) == {"job": "2"}
    assert list(file.parent.iterdir()) == [file]


def test_another_archive_or_other_kernels_have_another_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    archive = tmp_path / "abc.tar.xz"
    archive.write_bytes(b"one")
    first = references.file_name(archive)
    assert references.file_name(archive) == first
    archive.write_bytes(b"two")
    second = references.file_name(archive)
    monkeypatch.setenv("ATEN_CPU_CAPABILITY", "other")
    assert len({first, second, references.file_name(archive)}) == 3


def test_the_last_commit_of_a_level_is_found() -> None:
    need_package(FIRST)
    assert need_package(last_at_level(3)).level == 3


@pytest.mark.slow
def test_what_is_forked_for_an_earlier_commit_has_its_package(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    package = need_package(FIRST)
    environ = warm_earlier(package.environ)["environ"]
    environ["PYTHONPATH"] += f"{os.pathsep}{tmp_path}"
    monkeypatch.setenv(ADDRESS, environ[ADDRESS])
    program = "import distroml\ndef main(): print(distroml.__file__, flush=True)"
    (tmp_path / "where.py").write_text(program)
    with (tmp_path / "output").open("wb") as output:
        forked = fork([sys.executable, "-m", "where"], output.fileno(), output.fileno(), environ)
    with forked.connection:
        forked.wait(TIMEOUT_S)
    assert (tmp_path / "output").read_text() == f"{package.path}/distroml/__init__.py\n"
