"""Where the tasks of a Slurm step keep their key."""

import os
import pwd
from pathlib import Path

import pytest

from distroml.common.host.disk.mounts import Mount
from distroml.errors import ConfigError
from distroml.launcher.rendezvous.transport import keys


@pytest.fixture
def in_folder(tmp_path, monkeypatch):
    """Work in a shared folder, with a home whose name is its kind of file system. Return the key's place there."""
    (tmp_path / "nfs").mkdir()
    monkeypatch.chdir(tmp_path / "nfs")
    monkeypatch.setattr(keys, "mount_of", lambda path: Mount(path.is_relative_to(tmp_path) and path.relative_to(tmp_path).parts[0]))  # fmt: skip
    return Path.cwd() / f".distroml-key-{os.geteuid()}" / "key"


@pytest.mark.parametrize("home", ["overlay", "unwritable", None])
def test_without_a_shared_home_the_key_is_private_in_the_working_directory(
    in_folder, tmp_path, monkeypatch, home
):
    (tmp_path / "unwritable").touch()
    monkeypatch.setenv("HOME", str(tmp_path / (home or "")))
    if home is None:
        monkeypatch.delenv("HOME")
        monkeypatch.setattr(pwd, "getpwuid", {}.__getitem__)
    key = keys.shared_key().read_text()
    assert (keys.shared_key(), in_folder.read_text()) == (in_folder, key)
    assert os.listdir() == [in_folder.parent.name]
    assert in_folder.parent.stat().st_mode & 0o777 == 0o700
    assert (in_folder.parent / ".gitignore").read_text() == "*\n"


@pytest.mark.parametrize(("home", "has_key"), [("lustre", False), ("overlay", True)])
def test_a_home_that_is_shared_or_has_a_key_is_used(
    in_folder, tmp_path, monkeypatch, home, has_key
):
    monkeypatch.setenv("HOME", str(tmp_path / home))
    in_home = tmp_path / home / ".cache/distroml/run/key"
    if has_key:
        in_home.parent.mkdir(parents=True)
        in_home.touch()
    assert keys.shared_key() == in_home
    assert not os.listdir()


def test_another_users_folder_gives_no_key(in_folder, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "overlay"))
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(ConfigError, match=r"another user.*export DISTROML_RUN_KEY="):
        keys.shared_key()
