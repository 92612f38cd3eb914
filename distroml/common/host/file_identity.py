"""Distinguishes a file from its copies."""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import struct
import sys
from pathlib import Path
from typing import Final

_FS_IOC_GETVERSION: Final = 0x80087601
"""``linux/fs.h``: reads an inode's generation number, which differs for each new file."""
_AT_EMPTY_PATH: Final = 0x1000
_STATX_BTIME: Final = 0x800
_STATX: Final = struct.Struct("=I76xqI164x")
"""``struct statx``: which fields were filled in, and the time of birth."""

_statx = getattr(ctypes.CDLL(None), "statx", None)


def inode_of(descriptor: int) -> str:
    """The number and generation of an open file's inode. They survive renaming and remounting, but not copying."""
    generation = bytearray(8)
    if sys.platform == "linux":
        with contextlib.suppress(OSError):  # NFS and others know no such number
            fcntl.ioctl(descriptor, _FS_IOC_GETVERSION, generation)
    return f"{os.fstat(descriptor).st_ino}-{generation.hex()}"


def fingerprint(path: Path) -> str:
    """``inode_of`` with the time of birth, where the file system keeps one: a copy often gets the number of a deleted
    original, and overlay file systems show no generation.

    Raises:
        OSError: the file cannot be opened.
    """
    with path.open("rb") as file:
        return f"{inode_of(file.fileno())}-{_birth_time(file.fileno())}"


def _birth_time(descriptor: int) -> str:
    found = ctypes.create_string_buffer(_STATX.size)
    if _statx is None or _statx(descriptor, b"", _AT_EMPTY_PATH, _STATX_BTIME, found):
        return ""
    filled, seconds, nanoseconds = _STATX.unpack(found.raw)
    return f"{seconds}.{nanoseconds}" if filled & _STATX_BTIME else ""
