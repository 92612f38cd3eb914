"""What a user leaves in a directory leads nowhere else, and holds nobody up."""

import os

import pytest

from distroml.common.host.isolation.sandbox_plan import User
from distroml.common.host.isolation.user_directory import UserDirectory, remove_tree


@pytest.fixture
def directory(tmp_path):
    root, outside = tmp_path / "run", tmp_path / "outside"
    root.mkdir()
    outside.mkdir()
    (outside / "key").write_text("private")
    (root / "link").symlink_to(outside / "key")
    (root / "through").symlink_to(outside)
    os.mkfifo(root / "pipe")
    yield UserDirectory(root, User(name="job", uid=os.getuid(), gid=os.getgid()))
    assert [path.read_text() for path in outside.iterdir()] == ["private"]


@pytest.mark.parametrize("path", ["link", "through/key", "pipe", "pipe/key", "../outside/key"])
def test_only_regular_files_inside_are_read(directory, path):
    with pytest.raises(OSError, match=r"Not a|symbolic links"):
        directory.open(path)


def test_a_file_of_another_user_is_not_read(directory, tmp_path):
    directory.write("own", [b"new"])
    with pytest.raises(PermissionError):
        UserDirectory(tmp_path / "run", User(name="other", uid=os.getuid() + 1, gid=1)).open("own")


def test_nothing_is_written_or_removed_through_a_link(directory):
    for path in ("link", "pipe", "new/below"):
        directory.write(path, [b"new"])
        with directory.open(path) as file:
            assert file.read() == b"new"
    with pytest.raises(NotADirectoryError):
        directory.write("through/key", [b"new"])
    with pytest.raises(NotADirectoryError):
        directory.remove("through/key")


def test_a_tree_of_any_depth_is_removed(directory, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path / "run")
    for _ in range(1100):
        os.mkdir("deeper")
        os.chdir("deeper")
    remove_tree(tmp_path / "run")
    assert not (tmp_path / "run").exists()
