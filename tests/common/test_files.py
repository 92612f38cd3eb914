"""What is said to be saved has its name on the disk too."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from distroml.common.files import make_directory, replace_durably, replacing, write_durably
from distroml.security.certificates import write_new


@pytest.fixture
def synced(monkeypatch: pytest.MonkeyPatch) -> list[tuple[Path, list[str]]]:
    """Each file or directory that is synced, with the names that the latter has then."""
    seen: list[tuple[Path, list[str]]] = []

    def note(descriptor: int) -> None:
        path = Path(f"/proc/self/fd/{descriptor}").readlink()
        seen.append((path, os.listdir(path) if path.is_dir() else []))

    monkeypatch.setattr(os, "fsync", note)
    return seen


@pytest.mark.parametrize("force", [False, True])
def test_a_new_key(tmp_path: Path, synced: list[object], force: bool) -> None:
    write_new(tmp_path / "key", b"x", mode=0o600, force=force)
    assert synced[-1] == (tmp_path, ["key"])


def test_an_existing_file_stays_unless_it_is_to_be_overwritten(tmp_path: Path) -> None:
    path = tmp_path / "key"
    write_durably(path, b"first", mode=0o600, overwrite=False)
    with pytest.raises(FileExistsError):
        write_durably(path, b"second", mode=0o600, overwrite=False)
    assert (path.read_bytes(), os.listdir(tmp_path)) == (b"first", ["key"])
    write_durably(path, b"third", mode=0o400, overwrite=True)
    assert (path.read_bytes(), path.stat().st_mode & 0o777) == (b"third", 0o400)


def test_a_file_in_new_directories(tmp_path: Path, synced: list[object]) -> None:
    inner = tmp_path / "a/b"
    make_directory(inner)
    (inner / "draft").touch()
    replace_durably(inner / "draft", inner / "state")
    assert synced == [
        (inner.parent, ["b"]),
        (tmp_path, ["a"]),
        (inner / "draft", []),
        (inner, ["state"]),
    ]


def test_a_file_is_replaced_only_when_the_draft_is_whole(
    tmp_path: Path, synced: list[object]
) -> None:
    path = tmp_path / "state"
    path.write_text("old")
    with replacing(path, tmp_path / "draft") as draft:
        draft.write_text("new")
        assert path.read_text() == "old"
    assert (path.read_text(), os.listdir(tmp_path), synced) == ("new", ["state"], [])


def test_a_failed_write_leaves_the_old_file_and_no_draft(tmp_path: Path) -> None:
    path = tmp_path / "state"
    path.write_text("old")
    (tmp_path / "draft").write_text("half")
    with pytest.raises(OSError, match="full"), replacing(path, tmp_path / "draft"):
        raise OSError("full")
    assert (path.read_text(), os.listdir(tmp_path)) == ("old", ["state"])
