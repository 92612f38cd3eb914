"""Holds large byte strings in an anonymous, memory-mapped temporary file that disappears with the process."""

from __future__ import annotations

import mmap
import tempfile
import warnings
from collections.abc import Iterable
from contextlib import ExitStack
from typing import IO, Final

IN_MEMORY_BYTES = 16 * 1024**2
"""The size up to which data stays in memory."""
WRITE_BYTES: Final = 2**16
"""The size of each write. The kernel caches a file in units as large as its writes, and maps them whole."""


def spooled(pieces: Iterable[bytes], what: str) -> memoryview:
    """Concatenate ``pieces`` into one buffer, backed by a temporary file if it is large.

    If the file cannot be written, the data stays in memory, with a warning that names ``what``.
    """
    pieces, buffer = iter(pieces), bytearray()
    with ExitStack() as stack:
        file: IO[bytes] | None = None
        for piece in pieces:
            buffer += piece
            if file is None and len(buffer) <= IN_MEMORY_BYTES:
                continue
            try:
                file = file or stack.enter_context(tempfile.TemporaryFile(buffering=0))
                while buffer:
                    del buffer[: file.write(buffer[:WRITE_BYTES])]
            except OSError as error:
                warnings.warn(
                    f"{what} cannot be written to a temporary file ({error.strerror}), so it stays in memory. Set TMPDIR "
                    "to a directory with free space.",
                    stacklevel=1,
                )
                if file is not None:
                    file.seek(0)
                    buffer[:0] = file.read()
                break
        else:
            if file is not None:
                return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
    for piece in pieces:
        buffer += piece
    return memoryview(buffer)
