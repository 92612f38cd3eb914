"""Detects state that a step stores in files, by finding files that it reads and then changes or removes."""

from __future__ import annotations

import builtins
import io
import os
import stat
import threading
from typing import Any

MAX_FILES = 256


class ReadFiles:
    """Records the files that this thread opens for reading, until ``close``.

    It wraps ``open``, since an audit hook could not be removed again, and would slow down every later step.
    """

    def __init__(self) -> None:
        self._versions: dict[str, tuple[int, ...] | None] = {}
        self._thread: int | None = threading.get_ident()
        self._plain: dict[Any, Any] = {builtins: builtins.open, io: io.open}
        for module in self._plain:
            module.open = self._open

    def close(self) -> None:
        self._thread = None
        for module, plain in self._plain.items():
            if module.open == self._open:
                module.open = plain

    def changed(self) -> list[str]:
        """Return the files that are no longer as they were when they were opened."""
        return [path for path, old in self._versions.items() if old and old != _version(path)]

    def _open(self, file: Any, mode: str = "r", *arguments: Any, **options: Any) -> Any:
        opened = self._plain[builtins](file, mode, *arguments, **options)
        is_read = ("r" in mode or {"a", "+"} <= set(mode)) and not isinstance(file, int)
        if is_read and self._thread == threading.get_ident() and len(self._versions) < MAX_FILES:
            path = os.fsdecode(file)
            self._versions.setdefault(path, _version(path))
        return opened


def _version(path: str) -> tuple[int, ...] | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    is_stored = stat.S_ISREG(status.st_mode) and not path.startswith(("/proc/", "/sys/"))
    return (status.st_ino, status.st_size, status.st_mtime_ns) if is_stored else None
