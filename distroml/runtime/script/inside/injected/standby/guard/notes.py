"""The file in which the tracer notes what a standby process has read, to find out at the release whether that still holds."""

from __future__ import annotations

import contextlib
import marshal
import posix


def add(notes: str, path: str) -> None:
    """Note the present state of a file or folder, which may be missing."""
    with open(notes, "ab") as file:
        marshal.dump((path, _signature(path)), file)


def take_changed(notes: str) -> list[str]:
    """Remove the notes, and return the paths that have changed since they were noted."""
    changed = []
    with contextlib.suppress(EOFError, FileNotFoundError), open(notes, "rb") as file:
        posix.unlink(notes)
        while True:
            path, signature = marshal.load(file)
            if _signature(path) != signature:
                changed.append(path)
    return changed


def _signature(path: str) -> tuple[int, int] | None:
    try:
        status = posix.stat(path)
    except OSError:
        return None
    return status.st_size, status.st_mtime_ns
