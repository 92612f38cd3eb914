"""Creation and removal of a launcher's private directory, which holds its node's data, sockets and token."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import tempfile
import time
from pathlib import Path
from typing import Final

from distroml.common.files import try_lock
from distroml.common.host.disk.mounts import mount_of
from distroml.common.host.disk.reserve import FULL
from distroml.common.host.marked_processes import finished_starts, kill_marked
from distroml.runtime.script.inside.injected.line import LAUNCHER
from distroml.runtime.script.inside.injected.workdir.undo import rollback, segments

PREFIX: Final = "distroml-launcher-"
MAX_PARENT_BYTES: Final = 40
"""Maximum length of the parent path. A longer one would make the Unix socket paths too long."""
ENOUGH_BYTES: Final = 64 * 2**20
LEAST_BYTES, LEAST_INODES = 4 * 2**20, 64
"""The free space below which a disk counts as full. It is more than that at which a node starts no ranks."""
OTHER_PARENTS: Final = ("/tmp", "/var/tmp", "/dev/shm")
TIMEOUT_S: Final = 10.0
POLL_S: Final = 0.01
_SUCCEEDED: Final = "succeeded"


def make(wanted: str = "") -> tuple[Path, int]:
    """Create a private directory, and return it with a locked descriptor that marks it as in use until closed.

    It is created in ``wanted`` or the usual temporary directory, unless ``choose_parent`` knows a better one.
    """
    parent = choose_parent(wanted or os.path.realpath(tempfile.gettempdir()))
    directory = Path(tempfile.mkdtemp(prefix=PREFIX, dir=parent))
    lock = os.open(directory, os.O_RDONLY)  # systemd-tmpfiles also skips locked directories
    with contextlib.suppress(OSError):  # without locks, it never looks abandoned
        if try_lock(lock):
            (directory / _mark_name()).touch()
    return directory, lock


def make_again(directory: Path) -> int | None:
    """Create a private directory that may have been deleted. Return a locked descriptor, unless it is still locked.

    Raises:
        OSError: it cannot be created, or another user has taken its name.
    """
    directory.mkdir(0o700, parents=True, exist_ok=True)
    if not _is_own(directory):
        raise PermissionError(errno.EPERM, "another user has taken its name")
    directory.chmod(0o700)  # the node may have been faster, in creating a folder below it
    lock = os.open(directory, os.O_RDONLY)
    with contextlib.suppress(OSError):
        if try_lock(lock):
            return lock
    os.close(lock)
    return None


def replace_by_link(directory: Path, target: Path) -> None:
    """Delete a private directory if it exists, and let its path lead to ``target``."""
    aside = directory.with_suffix(".old")
    directory.parent.mkdir(parents=True, exist_ok=True)
    with contextlib.suppress(
        OSError
    ):  # the path is missing only for an instant, if the disk has room for that
        directory.rename(aside)
        directory.symlink_to(target)
    shutil.rmtree(aside, ignore_errors=True)
    if not directory.is_symlink():
        shutil.rmtree(directory, ignore_errors=True)
        directory.symlink_to(target)


def is_full(directory: Path) -> bool:
    """Return whether a directory's disk has too few bytes or inodes left, or its user's quota is used up."""
    try:
        space = os.statvfs(directory)
        with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
            file.write(b"\n")
    except OSError as error:
        return error.errno in FULL
    has_inodes = not space.f_files or space.f_favail >= LEAST_INODES
    return not has_inodes or (space.f_blocks > 0 and space.f_bavail * space.f_frsize < LEAST_BYTES)


def can_delete_open_files(directory: Path) -> bool:
    """Return whether a deleted file leaves ``directory`` while it is still open. NFS renames it instead."""
    with contextlib.suppress(OSError):
        (trial := directory / "trial").mkdir()
        with (trial / "file").open("wb"):
            (trial / "file").unlink()
            trial.rmdir()
        return True
    return False


def choose_parent(wanted: str) -> str:
    """Return the first local temporary directory with enough free space, or else the one with the most.

    ``wanted`` is tried first, and is also the result if none is writable and has a short enough path. Free space
    matters because a node on a full disk starts no ranks. On a network file system its many file calls would load the
    servers, and its locks may be refused.
    """
    usable = [
        parent
        for parent in (wanted, *OTHER_PARENTS)
        if len(os.fsencode(parent)) <= MAX_PARENT_BYTES and os.access(parent, os.W_OK)
    ]
    local = (parent for parent in usable if not mount_of(parent).is_remote)
    roomy = next((parent for parent in local if _room_bytes(parent) >= ENOUGH_BYTES), None)
    return roomy or max(usable, key=_room_bytes, default=wanted)


def _room_bytes(parent: str) -> int:
    return 0 if is_full(Path(parent)) else min(shutil.disk_usage(parent).free, ENOUGH_BYTES)


def note_success(directory: Path) -> None:
    """Record that the run has succeeded, so that the processes which its ranks have left running outlive it."""
    with contextlib.suppress(OSError):
        (directory / _SUCCEEDED).touch()


def spared_starts(directory: Path) -> list[str]:
    """Return the starts of scripts whose processes outlive the run. There are none unless it has succeeded."""
    return finished_starts(directory) if (directory / _SUCCEEDED).exists() else []


def remove(directory: Path) -> None:
    """Kill the processes that were started for a directory and are not spared, and delete it, also if it has moved."""
    began_s, waited_s, spared = time.monotonic(), 0.0, spared_starts(directory)
    while kill_marked(directory, LAUNCHER, waited_s, spared) and waited_s < TIMEOUT_S:
        time.sleep(POLL_S)
        waited_s = time.monotonic() - began_s
    with contextlib.suppress(OSError):
        while directory.is_symlink() and _is_own(directory):
            link, directory = directory, directory.readlink()
            link.unlink()
    if directory.name.startswith(PREFIX):
        for run in directory.glob("node/runs/*"):  # its undo log is in the user's folders
            rollback.end(segments.Run(str(run)), has_failed=not (directory / _SUCCEEDED).exists())
        shutil.rmtree(directory, ignore_errors=True)


def remove_abandoned(parent: Path) -> None:
    """Remove the directories of this user's launchers that were killed together with their supervisors."""
    for directory in parent.glob(f"{PREFIX}*"):
        with contextlib.suppress(OSError):
            if _is_own(directory) and (directory / _mark_name()).exists():
                lock = os.open(directory, os.O_RDONLY)
                try:
                    if try_lock(lock):
                        remove(directory)
                finally:
                    os.close(lock)


def _is_own(path: Path) -> bool:
    return path.lstat().st_uid == os.geteuid()


def _mark_name() -> str:
    """Return the marker file name for directories locked on this host since its last boot.

    The name contains the kernel's boot id. Hosts may share a temporary directory without seeing each other's locks, so
    an unlocked directory counts as abandoned only if it has this marker.
    """
    return f"locked-by-{Path('/proc/sys/kernel/random/boot_id').read_text().strip()}"
