"""Which file system a path is on, and whether other hosts can see it."""

from pathlib import Path

import pytest

from distroml.common.host.disk.mounts import mount_in

BELOW_THE_ROOT = r"""
41 40 0:50 / /home rw,relatime shared:7 - autofs auto.home rw
42 41 0:51 /me /home/me rw shared:8 master:2 - nfs4 server:/home rw
43 40 0:52 / /my\040work rw - tmpfs tmpfs rw
44 43 0:53 / /my\040work rw - lustre 10.0.0.1@o2ib:/fs rw,noflock
45 40 0:54 / /data rw - fuse.glusterfs server:/data rw
46 40 8:2 /tmp/job /tmp rw - xfs /dev/sda2 rw
"""


@pytest.mark.parametrize(
    ("path", "is_remote"),
    [("/home/me/new", True), ("/home/meg", False), ("/my work", True), ("/data", True), ("/tmp", False)],
)  # fmt: skip
def test_the_innermost_and_newest_mount_counts(path, is_remote):
    mount = mount_in(BELOW_THE_ROOT, Path(path))
    assert (mount.is_remote, mount.is_unshared) == (is_remote, False)


@pytest.mark.parametrize(
    ("folder", "kind", "is_unshared"),
    [
        ("/", "overlay", True),
        ("/", "fuse.fuse-overlayfs", True),
        ("/enroot/pyxis_41.0", "ext4", True),
        ("/enroot/pyxis_41.0", "lustre", False),
        ("/", "ext4", False),
        ("/@", "btrfs", False),
    ],
)
def test_a_containers_root_is_its_own(folder, kind, is_unshared):
    mountinfo = f"40 1 8:1 {folder} / rw - {kind} source rw{BELOW_THE_ROOT}"
    assert mount_in(mountinfo, Path("/root/.cache")).is_unshared == is_unshared
