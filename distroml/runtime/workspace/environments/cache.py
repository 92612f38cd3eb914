"""A node's cache of environments, shared safely between processes.

An environment cannot be built elsewhere and renamed, because its files contain its path. Instead, a marker file shows
that it is complete. A lock file beside it is held exclusively to build or delete the environment, and shared to use it.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from distroml.common.files import sync_directory

KEPT_ENVIRONMENTS = 8
"""Number of most recently used environments to retain. Environments in use are never evicted."""
KEPT_S = 30 * 24 * 3600
SYNC_THREADS = 16
"""Number of concurrent fsync calls; file systems combine them into one commit."""
COMPLETE_MARK = ".whole"
"""The marker file of a complete environment. Its modification time records the last use."""


def obtain(folder: Path, make: Callable[[int], None], wait: Callable[[], None]) -> None:
    """Build the environment in ``folder`` or wait for it, then hold a shared lock until this process exits.

    Args:
        make: builds the environment. It receives the lock's descriptor, which its subprocesses should inherit.
        wait: called repeatedly while another process holds the lock.
    """
    folder.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    while not _use(folder):
        lock = _try_lock(folder, fcntl.LOCK_EX)
        if lock is None:
            wait()
            continue
        try:
            if not (folder / COMPLETE_MARK).exists():
                remove_old(folder.parent)
                _complete(folder, lock, make)
        finally:
            fcntl.flock(lock, fcntl.LOCK_UN)  # a daemon that a build started may have it open
            os.close(lock)


def outdated(used_at: Mapping[Path, float], now: float) -> list[Path]:
    """Return the environments to evict, because they have expired or to make room for one more."""
    newest = sorted(used_at, key=lambda folder: -used_at[folder])[: KEPT_ENVIRONMENTS - 1]
    return [folder for folder, at in used_at.items() if folder not in newest or now - at > KEPT_S]


def remove_old(root: Path) -> None:
    """Delete the environments that are outdated or unfinished, except those that are locked."""
    folders = [lock.with_suffix("") for lock in root.glob("*.lock")]
    used_at = {folder: _used_at(folder) for folder in folders}
    for folder in outdated(used_at, time.time()):
        lock = _try_lock(folder, fcntl.LOCK_EX)
        if lock is not None:
            with contextlib.suppress(OSError):  # the next eviction retries
                if _used_at(folder) == used_at[folder]:
                    _remove(folder)
                    folder.with_suffix(".lock").unlink()
            os.close(lock)


def _use(folder: Path) -> bool:
    """Acquire a process-lifetime shared lock on a complete environment; return whether that succeeded."""
    lock = _try_lock(folder, fcntl.LOCK_SH) if (folder / COMPLETE_MARK).exists() else None
    if lock is None:
        return False
    try:
        os.utime(folder / COMPLETE_MARK)
    except FileNotFoundError:
        os.close(lock)
        return False
    os.set_inheritable(lock, True)  # a worker may exec the environment's interpreter
    return True


def _complete(folder: Path, lock: int, make: Callable[[int], None]) -> None:
    _remove(folder)
    try:
        make(lock)
        _sync_all(folder)
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise
    (folder / COMPLETE_MARK).touch()


def _sync_all(folder: Path) -> None:
    """Fsync everything in ``folder``, so a power cut cannot leave the marker beside empty files."""

    def sync(path: Path) -> None:
        if path.is_dir():
            sync_directory(path)
        elif path.is_file():
            with path.open("rb") as file:
                os.fsync(file)

    with ThreadPoolExecutor(SYNC_THREADS) as pool:
        list(
            pool.map(sync, (path for path in (folder, *folder.rglob("*")) if not path.is_symlink()))
        )


def _remove(folder: Path) -> None:
    if folder.exists():
        (folder / COMPLETE_MARK).unlink(missing_ok=True)
        sync_directory(folder)
        shutil.rmtree(folder)


def _used_at(folder: Path) -> float:
    with contextlib.suppress(OSError):
        return (folder / COMPLETE_MARK).stat().st_mtime
    return 0.0


def _try_lock(folder: Path, how: int) -> int | None:
    lock = os.open(folder.with_suffix(".lock"), os.O_RDWR | os.O_CREAT, 0o600)
    with contextlib.suppress(BlockingIOError):
        fcntl.flock(lock, how | fcntl.LOCK_NB)
        if os.fstat(lock).st_nlink:  # or it was removed with its environment just now
            return lock
    os.close(lock)
    return None
