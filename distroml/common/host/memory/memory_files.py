"""Anonymous in-memory files, including for conda's builds of Python, which have no ``os.memfd_create``."""

from __future__ import annotations

import ctypes
import errno
import os
from typing import Final

CLOSE_ON_EXEC: Final = 1


def create(name: str) -> int:
    """Create an empty in-memory file and return its descriptor.

    Raises:
        OSError: ``memfd_create`` is unavailable or failed.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    if not hasattr(libc, "memfd_create"):
        raise OSError(errno.ENOSYS, "This system has no memfd_create")
    descriptor: int = libc.memfd_create(os.fsencode(name), CLOSE_ON_EXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor
