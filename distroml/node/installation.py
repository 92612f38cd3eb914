"""Detects that DistroML's files were replaced under a running node.

The node's processes then import new files into the old modules that they have loaded, which may fail in any way.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import threading
from pathlib import Path
from typing import Final, NamedTuple

import distroml

SCAN_S: Final = 60.0
"""The interval between checks of all source files. The file with the version is read far more often."""
HOLD_S: Final = 600.0
"""How long a node keeps jobs away from another version's files, while it waits for its restart.

The wait has a limit because nobody restarts some nodes, such as those of ``distroml-run``.
"""

_log = logging.getLogger("distroml.node")


class _Source(NamedTuple):
    """A source file as it was when the node started."""

    stamp: tuple[int, int, int]
    """Its inode, size and change time. The content is read again only if these differ."""
    sha256: bytes


class Installation:
    """The package that this node runs, compared with what is on the disk now.

    Args:
        folder: the package's folder.
        version: the version that is running.
    """

    def __init__(
        self, folder: Path = Path(distroml.__file__).parent, version: str = distroml.__version__
    ) -> None:
        self._folder, self._version = folder, version
        self._sources: dict[Path, _Source] | None = None
        self._scan_due_s = 0.0
        self._has_changed = False
        self._other_version_since_s: float | None = None
        self._thread: threading.Thread | None = None
        self.problem = ""
        """What has happened to the files, or "" while they are those that the node started with."""

    def expects_restart(self, now_s: float) -> bool:
        """Return whether the running version was replaced by another one, or removed, less than ``HOLD_S`` ago."""
        since_s = self._other_version_since_s
        return since_s is not None and now_s - since_s < HOLD_S

    def start_check(self, now_s: float, wait_s: float = 0.0) -> None:
        """Run ``check`` in a thread, since a network file system may hang, and wait up to ``wait_s`` for it."""
        if self._thread is None or not self._thread.is_alive():
            self._thread = threading.Thread(
                target=self.check, args=(now_s,), name="installation", daemon=True
            )
            self._thread.start()
        self._thread.join(wait_s)

    def check(self, now_s: float) -> None:
        """Compare the files with those of the first call, and log it if they have begun to differ."""
        with contextlib.suppress(OSError):  # a file that cannot be read proves nothing
            self._compare(now_s)
        is_replaced = self._has_changed or self._other_version_since_s is not None
        problem = f"its files in {self._folder} were replaced while it ran" if is_replaced else ""
        if problem and not self.problem:
            _log.warning(
                "restart this node now: %s, so its jobs may fail. Next time, stop it before you "
                "install, or install into a new environment",
                problem,
            )
        self.problem = problem

    def _compare(self, now_s: float) -> None:
        if is_scan_due := now_s >= self._scan_due_s:
            self._scan_due_s = now_s + SCAN_S
        if self._sources is None and is_scan_due:
            self._sources = {path: _read(path) for path in self._folder.rglob("*.py")}
            return
        if not self._sources:  # it runs from an archive, or from bytecode alone
            return
        if self._has_own_version():
            self._other_version_since_s = None
        elif self._other_version_since_s is None:
            self._other_version_since_s = now_s
        if is_scan_due:
            self._has_changed = any(_differs(path, then) for path, then in self._sources.items())

    def _has_own_version(self) -> bool:
        try:
            source = (self._folder / "__init__.py").read_bytes()
        except FileNotFoundError:  # pip removes the old files before it writes the new ones
            return False
        return f'__version__ = "{self._version}"'.encode() in source


def _stamp(path: Path) -> tuple[int, int, int]:
    status = path.stat()
    return status.st_ino, status.st_size, status.st_ctime_ns


def _read(path: Path) -> _Source:
    return _Source(_stamp(path), hashlib.sha256(path.read_bytes()).digest())


def _differs(path: Path, then: _Source) -> bool:
    try:
        return _stamp(path) != then.stamp and _read(path).sha256 != then.sha256
    except FileNotFoundError:
        return True
