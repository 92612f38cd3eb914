"""Bytes that are too many for a process to hold: mapped from a nameless temporary file, which goes with the process."""

from __future__ import annotations

import mmap
import tempfile
import warnings
from collections.abc import Iterable
from contextlib import ExitStack
from typing import IO, Final

IN_MEMORY_BYTES = 16 * 1024**2
"""Up to here no file is made."""
WRITE_BYTES: Final = 2**16
"""The kernel caches a file in pieces as large as its writes, and maps a whole piece for one value."""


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
                    "to a directory with free space.",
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
