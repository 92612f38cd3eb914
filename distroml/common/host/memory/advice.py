"""``madvise`` and ``mmap`` by address, which Python's own module does not offer."""

from __future__ import annotations

import ctypes
from functools import cache
from typing import Final

POPULATE_READ: Final = 22
POPULATE_WRITE: Final = 23
COLLAPSE: Final = 25


def advise(address: int, size_bytes: int, advice: int) -> None:
    """Call ``madvise`` on an address range, ignoring errors such as unsupported advice."""
    libc().madvise(address, size_bytes, advice)


@cache
def libc() -> ctypes.CDLL:
    """Return libc with the argument types of ``madvise``, ``mmap`` and ``munmap`` declared."""
    library = ctypes.CDLL(None)
    span = (ctypes.c_void_p, ctypes.c_size_t)
    library.madvise.argtypes = [*span, ctypes.c_int]
    library.munmap.argtypes = span
    library.mmap.argtypes = [*span, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
    library.mmap.restype = ctypes.c_ssize_t
    return library
