"""Where a launcher makes its private directory."""

from types import SimpleNamespace

import pytest

from distroml.common.host.disk.mounts import Mount
from distroml.launcher.private_node import directory

LONG, ROOM = "/" + "x" * 100, 2**30


@pytest.mark.parametrize(
    ("wanted", "free_bytes", "expected"),
    [
        ("/scratch", {"/scratch": ROOM, "/tmp": 2 * ROOM}, "/scratch"),
        ("/scratch", {"/scratch": 4096, "/tmp": ROOM}, "/tmp"),
        (LONG, {LONG: ROOM, "/dev/shm": ROOM}, "/dev/shm"),
        ("/scratch", {"/scratch": 4096, "/tmp": 8192}, "/tmp"),
        ("/lustre", {"/lustre": ROOM, "/tmp": ROOM}, "/tmp"),
        ("/lustre", {"/lustre": ROOM, "/tmp": 4096}, "/lustre"),
    ],
    ids=["usual", "full", "long, and /tmp read-only", "all full", "remote", "only remote"],
)
def test_a_temporary_directory_in_which_no_node_could_run_is_passed_over(
    monkeypatch, wanted, free_bytes, expected
):
    with monkeypatch.context() as patch:
        patch.setattr("os.access", lambda path, mode: path in free_bytes)
        patch.setattr("shutil.disk_usage", lambda path: SimpleNamespace(free=free_bytes[path]))
        patch.setattr(directory, "mount_of", lambda path: Mount(path.lstrip("/")))
        assert directory.choose_parent(wanted) == expected
