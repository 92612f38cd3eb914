"""Renames and hard links between the working directory and the rest of its file system.

The kernel refuses both across mounts, even of one file system, and the working directory is a mount (``processes.same_path``). Its real
path is still there, so what is refused is tried again with that.
"""

from __future__ import annotations

import errno
import os

from ..hooks.table import MOUNTS

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

MOUNTED_AT, MOUNTED_FROM = "DISTROML_MOUNTED_AT", "DISTROML_MOUNTED_FROM"
"""The variables with the run's directory as scripts see it, and with its real path."""


def install() -> None:
    """Patch ``os.rename``, ``os.replace`` and ``os.link`` to work across the mount. Called once at startup."""
    seen, real = os.environ.get(MOUNTED_AT), os.environ.get(MOUNTED_FROM)
    if not seen or not real:
        return
    for name in ("rename", "replace", "link"):
        MOUNTS.steer(os, name, _Retrying(seen, real).call)


class _Retrying:
    """The second attempt, with real paths, of a call that has failed with a cross-device error."""

    def __init__(self, seen: str, real: str) -> None:
        self._seen, self._real = seen, real

    def call(self, function: Callable[..., None], /, src: Any, dst: Any, **named: Any) -> None:
        try:
            return function(src, dst, **named)
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
        source = self._real_path(src, named.get("src_dir_fd"))
        target = self._real_path(dst, named.get("dst_dir_fd"))
        try:
            return function(source, target, **named)
        except OSError as error:
            error.filename, error.filename2 = os.fspath(src), os.fspath(dst)
            raise

    def _real_path(self, target: Any, directory: int | None) -> Any:
        """Translate a path in the mount to its real path. The last part may be a symlink and stays unresolved."""
        path = os.fsdecode(target)
        if directory is not None:
            path = os.path.join(f"/proc/self/fd/{directory}", path)
        parent = os.path.dirname(path.rstrip(os.sep))
        resolved = os.path.realpath(parent) + os.sep
        if not resolved.startswith(self._seen + os.sep):
            return target
        return self._real + resolved[len(self._seen) :] + path[len(parent) :]
