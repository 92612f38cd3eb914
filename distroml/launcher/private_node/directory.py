"""Creation and removal of a launcher's private directory, which holds its node's data, sockets and token."""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
import time
from pathlib import Path
from typing import Final

from distroml.common.files import try_lock
from distroml.common.host.marked_processes import kill_marked
from distroml.runtime.script.inside.line import LAUNCHER

PREFIX: Final = "distroml-launcher-"
MAX_PARENT_BYTES: Final = 40
"""Maximum length of the parent path. A longer one would make the Unix socket paths too long."""
ENOUGH_BYTES: Final = 64 * 2**20
OTHER_PARENTS: Final = ("/tmp", "/var/tmp", "/dev/shm")
TIMEOUT_S: Final = 10.0
POLL_S: Final = 0.01


def make() -> tuple[Path, int]:
    """Create a private directory, and return it with a locked descriptor that marks it as in use until closed."""
    parent = choose_parent(os.path.realpath(tempfile.gettempdir()))
    directory = Path(tempfile.mkdtemp(prefix=PREFIX, dir=parent))
    lock = os.open(directory, os.O_RDONLY)  # systemd-tmpfiles also skips locked directories
    with contextlib.suppress(OSError):  # without locks, it never looks abandoned
        if try_lock(lock):
            (directory / _mark_name()).touch()
    return directory, lock


def choose_parent(wanted: str) -> str:
    """Return the first usable temporary directory with enough free space, or else the one with the most.

    ``wanted`` is tried first, and is also the result if none is writable and has a short enough path. Free space
    matters because a node on a full disk starts no ranks.
    """
    usable = [
        parent
        for parent in (wanted, *OTHER_PARENTS)
        if len(os.fsencode(parent)) <= MAX_PARENT_BYTES and os.access(parent, os.W_OK)
    ]
    return max(
        usable, key=lambda parent: min(shutil.disk_usage(parent).free, ENOUGH_BYTES), default=wanted
    )


def remove(directory: Path) -> None:
    """Kill the processes that were started for a directory, and delete it."""
    began_s, waited_s = time.monotonic(), 0.0
    while kill_marked(directory, LAUNCHER, waited_s) and waited_s < TIMEOUT_S:
        time.sleep(POLL_S)
        waited_s = time.monotonic() - began_s
    shutil.rmtree(directory, ignore_errors=True)


def remove_abandoned(parent: Path) -> None:
    """Remove the directories of this user's launchers that were killed together with their supervisors."""
    for directory in parent.glob(f"{PREFIX}*"):
        with contextlib.suppress(OSError):
            if directory.lstat().st_uid == os.geteuid() and (directory / _mark_name()).exists():
                lock = os.open(directory, os.O_RDONLY)
                try:
                    if try_lock(lock):
                        remove(directory)
                finally:
                    os.close(lock)


def _mark_name() -> str:
    """Return the marker file name for directories locked on this host since its last boot.

    The name contains the kernel's boot id. Hosts may share a temporary directory without seeing each other's locks, so
    an unlocked directory counts as abandoned only if it has this marker.
    """
    return f"locked-by-{Path('/proc/sys/kernel/random/boot_id').read_text().strip()}"
