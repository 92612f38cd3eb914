"""Renames and hard links between the working directory and the rest of its file system.

The kernel refuses both across mounts, even of one file system, and the working directory is a mount (``processes.same_path``). Its real
path is still there, so what is refused is tried again with that.
"""

from __future__ import annotations

import errno
import functools
import os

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
        function = getattr(os, name)
        retrying = _Retrying(function, seen, real)
        for supported in (os.supports_dir_fd, os.supports_follow_symlinks):
            if function in supported:
                supported.add(retrying)
        setattr(os, name, retrying)


class _Retrying:
    """A wrapper that retries a cross-device error with real paths. Like a built-in, it is never bound."""

    def __init__(self, function: Callable[..., None], seen: str, real: str) -> None:
        functools.update_wrapper(self, function)
        self.__module__ = "os"
        self._function, self._seen, self._real = function, seen, real

    def __reduce__(self) -> str:
        return self._function.__name__

    def __call__(self, src: Any, dst: Any, **named: Any) -> None:
        try:
            return self._function(src, dst, **named)
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
        source = self._real_path(src, named.get("src_dir_fd"))
        target = self._real_path(dst, named.get("dst_dir_fd"))
        try:
            return self._function(source, target, **named)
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
