"""Publishes a finished file under its name, so that only one of two racing writers wins, even
across hosts."""

from __future__ import annotations

import errno
import os
from pathlib import Path

from distroml.common.files import sync_directory
from distroml.errors import StoreError

_NFS_NOT_SUPPORTED = 524
"""A kernel-internal errno from NFS that Linux leaks to programs."""
_NO_LINKS = (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK, _NFS_NOT_SUPPORTED)
_MOUNTS = Path("/proc/self/mountinfo")


def publish(temporary: Path, target: Path) -> bool:
    """Durably publish the fsynced file ``temporary`` as ``target``; return False if ``target`` exists.

    Raises:
        OSError: the file system failed.
        StoreError: the file system is FUSE without hard links, so exclusive creation is not guaranteed.
    """
    try:
        # link, not rename: it fails where the name exists, so two writers cannot both win
        os.link(temporary, target)
    except FileExistsError:
        return False
    except OSError as error:
        if error.errno not in _NO_LINKS:
            raise
        if not _publish_without_links(temporary, target):
            return False
    sync_directory(target.parent)
    return True


def _publish_without_links(temporary: Path, target: Path) -> bool:
    """Reserve the name by exclusively creating an empty file, then replace that file.

    A rename alone is not enough: over SMB it replaces a file that another host created meanwhile,
    whatever the flags. A crash between the two steps leaves an empty file, which is treated like
    any dead writer's file: others choose another name.
    """
    kind = file_system_of(target.parent)
    if kind == "fuse" or kind.startswith("fuse."):
        raise StoreError(
            f"The file system of {target.parent} ({kind}) has no hard links and may let two hosts create the same file, so "
            "checkpoints could overwrite each other. Use the object store behind it (s3://, gs:// or az://), or NFS.",
            path=str(target.parent),
        )
    try:
        os.close(os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666))
    except FileExistsError:
        return False
    try:
        temporary.replace(target)
    except OSError:
        target.unlink(missing_ok=True)
        raise
    return True


def file_system_of(path: Path, mounts: Path = _MOUNTS) -> str:
    """Return the type of the Linux file system at ``path``, such as ``cifs``, or "" if unknown."""
    try:
        device = path.stat().st_dev
        lines = mounts.read_text(errors="replace").splitlines()
    except OSError:
        return ""
    number = f"{os.major(device)}:{os.minor(device)}"
    for line in lines:
        mount, _, source = line.partition(" - ")
        if mount.split()[2:3] == [number]:
            return source.partition(" ")[0]
    return ""
