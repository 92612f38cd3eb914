"""Arrays that are too large for a process to hold: mapped from a nameless temporary file, and gone through in blocks.

A page of a map counts as the process's memory from its first use until it is handed back to the kernel's cache. For arrays
in ordinary memory, handing back does nothing.
"""

from __future__ import annotations

import mmap
import tempfile
import warnings
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from typing import IO, Any, Final

import numpy as np
from numpy.typing import NDArray

IN_MEMORY_BYTES = 16 * 1024**2
"""Up to here no file is made."""
BLOCK_ROWS = 2**16

WRITE_BYTES: Final = 2**16
"""The kernel caches a file in pieces as large as its writes, and maps a whole piece for one value."""
_PICKED_AT_ONCE: Final = 64


def spooled(pieces: Iterable[bytes], what: str) -> memoryview:
    """The pieces one after the other. If no file can be written they stay in memory, with a warning about ``what``."""
    pieces, kept = iter(pieces), bytearray()
    with ExitStack() as stack:
        file: IO[bytes] | None = None
        for piece in pieces:
            kept += piece
            if file is None and len(kept) <= IN_MEMORY_BYTES:
                continue
            try:
                file = file or stack.enter_context(tempfile.TemporaryFile(buffering=0))
                while kept:
                    del kept[: file.write(kept[:WRITE_BYTES])]
            except OSError as error:
                warnings.warn(
                    f"{what} cannot be written to a temporary file ({error.strerror}), so it stays in memory. Set TMPDIR "
                    "to a directory with room.",
                    stacklevel=1,
                )
                if file is not None:
                    file.seek(0)
                    kept[:0] = file.read()
                break
        else:
            if file is not None:
                return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
    for piece in pieces:
        kept += piece
    return memoryview(kept)


def hand_back(values: NDArray[Any] | memoryview) -> None:
    """All pages of the map that these values lie in. They stay readable."""
    owner: Any = values
    while isinstance(owner, np.ndarray | memoryview):
        owner = owner.base if isinstance(owner, np.ndarray) else owner.obj
    if isinstance(owner, mmap.mmap):
        owner.madvise(mmap.MADV_DONTNEED)


def blocks(values: NDArray[Any]) -> Iterator[NDArray[Any]]:
    """One after the other; each is handed back when the next is asked for."""
    for first in range(0, len(values), BLOCK_ROWS):
        yield values[first : first + BLOCK_ROWS]
        hand_back(values)


def picked(values: NDArray[Any], places: NDArray[np.int64]) -> NDArray[Any]:
    """``values[places]``, for places that are far apart."""
    found = np.empty(len(places), values.dtype)
    for first in range(0, len(places), _PICKED_AT_ONCE):
        some = slice(first, first + _PICKED_AT_ONCE)
        found[some] = values[places[some]]
        hand_back(values)
    return found
