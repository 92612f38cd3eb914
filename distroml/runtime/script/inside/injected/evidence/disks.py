"""Finds the file system on which a write has failed, and how full it is. The worker uses this too."""

from __future__ import annotations

import errno
import io
import os

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

SHARED_MEMORY = "/dev/shm"
MAX_PATH_CHARACTERS = 200
_SHARING_MODULES = ("multiprocessing.synchronize", "multiprocessing.shared_memory")
"""The modules whose semaphores and buffers are files in ``SHARED_MEMORY``."""


def facts_of(path: str) -> dict[str, Any] | None:
    """Return the fields of ``evidence.ends.Disk`` for a path, which need not exist, or None if it cannot be read."""
    try:
        mount = os.path.realpath(path)
        while not os.path.exists(mount):
            mount = os.path.dirname(mount)
        status = os.statvfs(mount)
        while not os.path.ismount(mount):
            mount = os.path.dirname(mount)
    except (OSError, ValueError):
        return None
    return {
        "mount": _printable(mount),
        "size_bytes": status.f_blocks * status.f_frsize,
        "free_bytes": status.f_bavail * status.f_frsize,
        "inodes": status.f_files,
        "free_inodes": status.f_favail,
        "path": "" if path == mount else _printable(path),
    }


def _printable(path: str) -> str:
    return path[-MAX_PATH_CHARACTERS:].encode(errors="replace").decode()


def path_of(file: object) -> str:
    """Return the path of an open file or of a path-like object, or "" for anything else."""
    name = getattr(file, "name", None) if isinstance(file, io.IOBase) else file
    return os.fsdecode(name) if isinstance(name, (str, bytes, os.PathLike)) else ""


def written_by(chain: list[BaseException]) -> str:
    """Return the file for which one of these exceptions lacked space, or "" if there is none or it is not known."""
    for error in chain:
        if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
            return path_of(error.filename2 or error.filename) or _output_of(error)
        if isinstance(error, RuntimeError) and is_of_shared_memory(str(error)):
            return SHARED_MEMORY
    return ""


def is_of_shared_memory(message: str) -> bool:
    return any(words in message for words in ("shared memory", "</torch_", SHARED_MEMORY))


def _output_of(error: BaseException) -> str:
    """Return the only file that the frame of a failed ``write`` has opened for writing, if there is one."""
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    if trace is None:
        return ""
    if trace.tb_frame.f_globals.get("__name__") in _SHARING_MODULES:
        return SHARED_MEMORY
    values = list(trace.tb_frame.f_locals.values())
    files = (value for value in values if issubclass(type(value), io.IOBase))
    paths = {path_of(file) for file in files if set(str(getattr(file, "mode", ""))) & set("wax+")}
    return paths.pop() if len(paths) == 1 else ""
