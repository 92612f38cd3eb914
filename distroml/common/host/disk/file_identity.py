"""File identifiers that distinguish a file from its copies."""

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
"""The ioctl (``linux/fs.h``) that reads an inode's generation number, which differs for each new file."""
_AT_EMPTY_PATH: Final = 0x1000
_STATX_BTIME: Final = 0x800
_STATX: Final = struct.Struct("=I76xqI164x")
"""The parts of ``struct statx`` that are read: the mask of valid fields, and the birth time."""

_statx = getattr(ctypes.CDLL(None), "statx", None)


def inode_of(descriptor: int) -> str:
    """Return an open file's inode number and generation, which survive renaming and remounting but not copying."""
    generation = bytearray(8)
    if sys.platform == "linux":
        with contextlib.suppress(OSError):  # NFS and some others have no generation numbers
            fcntl.ioctl(descriptor, _FS_IOC_GETVERSION, generation)
    return f"{os.fstat(descriptor).st_ino}-{generation.hex()}"


def fingerprint(path: Path) -> str:
    """Return an identifier of a file, built from its inode and, if available, its birth time.

    The inode alone is not enough: a copy often reuses the number of a deleted original, and overlay file systems report
    no generation.

    Raises:
        OSError: the file cannot be opened.
    """
    with path.open("rb") as file:
        return f"{inode_of(file.fileno())}-{_birth_time(file.fileno())}"


def _birth_time(descriptor: int) -> str:
    buffer = ctypes.create_string_buffer(_STATX.size)
    if _statx is None or _statx(descriptor, b"", _AT_EMPTY_PATH, _STATX_BTIME, buffer):
        return ""
    filled, seconds, nanoseconds = _STATX.unpack(buffer.raw)
    return f"{seconds}.{nanoseconds}" if filled & _STATX_BTIME else ""
