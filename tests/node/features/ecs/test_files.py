"""The files that a shipper follows: whole lines in order, within their bound, whatever the disk does."""

from __future__ import annotations

import errno
import os
import shutil
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from distroml.node.features.ecs import files
from distroml.node.features.ecs.files import RotatingFiles

LIMIT = 64_000


def numbered(first: int, count: int) -> list[bytes]:
    return [b"%099d\n" % number for number in range(first, first + count)]


def written(directory: Path, stem: str = "jobs-a") -> bytes:
    return b"".join(
        path.read_bytes() for path in sorted(directory.glob(f"{stem}-????????????????.*"))
    )


def until(holds: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + 30
    while not holds():
        assert time.monotonic() < deadline, f"waited for {what}"
        time.sleep(0.005)


def write(directory: Path, lines: list[bytes], stem: str = "jobs-a") -> None:
    series = RotatingFiles(directory, stem, LIMIT)
    series.add(lines, len(lines))
    series.close()


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "CLOSE_S", 30.0)
    monkeypatch.setattr(files, "RETRY_S", 0.001)


def test_the_newest_lines_are_kept_within_the_limit_over_restarts(tmp_path: Path) -> None:
    strangers = [tmp_path / "jobs-a-b-0000000000000001.ndjson", tmp_path / "jobs-a-1.ndjson"]
    for path in strangers:
        path.write_bytes(b"x" * LIMIT)
    seen: dict[Path, bytes] = {}
    for start in range(6):
        write(tmp_path, numbered(start * 333, 333))
        kept = written(tmp_path)
        assert len(kept) <= LIMIT
        assert kept == b"".join(numbered(0, (start + 1) * 333))[-len(kept) :]
        for path in tmp_path.iterdir():
            assert seen.setdefault(path, path.read_bytes()) == path.read_bytes()
    assert len(kept) > LIMIT * 0.7
    assert all(path.exists() for path in strangers)
    own = set(tmp_path.iterdir()) - set(strangers)
    assert all(seen[path].endswith(b"\n") and not path.stat().st_mode & 0o027 for path in own)


def test_a_node_that_restarts_for_ever_leaves_few_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files, "MAX_FILES", 3)
    for start in range(5):
        write(tmp_path, numbered(start, 1))
    assert written(tmp_path) == b"".join(numbered(2, 3))


def test_a_torn_line_is_not_continued_and_names_grow_although_the_clock_went_back(
    tmp_path: Path,
) -> None:
    (tmp_path / "jobs-a-9000000000000000.ndjson").write_bytes(b'{"torn')
    write(tmp_path, numbered(0, 1))
    assert (tmp_path / "jobs-a-9000000000000001.ndjson").read_bytes() == numbered(0, 1)[0]


def test_a_deleted_directory_is_made_again(tmp_path: Path) -> None:
    series = RotatingFiles(directory := tmp_path / "logs", "jobs-a", LIMIT)
    series.add(numbered(0, 1), 1)
    until(lambda: written(directory), "the first line")
    (first,) = directory.iterdir()
    shutil.rmtree(directory)
    series.add(numbered(1, 1), 1)
    series.close()
    assert written(directory) == numbered(1, 1)[0]
    assert not first.exists()


def test_a_full_disk_tears_no_line_holds_nobody_up_and_what_is_dropped_is_counted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    freed, real_write = threading.Event(), os.write

    def write_until_full(file: int, data: bytes) -> int:
        if freed.is_set() or threading.current_thread().name != "ecs-jobs-a":
            return real_write(file, data)
        if os.fstat(file).st_size:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return real_write(file, data[:150])

    monkeypatch.setattr(os, "write", write_until_full)
    monkeypatch.setattr(files, "MAX_PENDING_BYTES", 1000)
    series = RotatingFiles(tmp_path, "jobs-a", LIMIT)
    series.add(numbered(0, 4), 4)
    until(lambda: "No space left" in caplog.text, "the warning")
    series.add(numbered(4, 20), 20)
    freed.set()
    series.close()
    assert written(tmp_path) == b"".join(numbered(0, 10))
    assert caplog.text.count("No space left") == 1
    assert "14 lines are missing" in caplog.text
