"""Flushing a script's buffered output: file buffers and gzip compressors."""

from __future__ import annotations

import fcntl
import io
import os
import stat
import zlib
from collections.abc import Iterable
from contextlib import suppress
from gzip import GzipFile
from typing import Any, NamedTuple

from distroml.runtime.script.inside.patching import replaced
from distroml.runtime.script.inside.state.logs.ends import Deflation

_ENCODERS = frozenset(("bz2", "gzip", "lzma", "tarfile", "zipfile"))


class Handle(NamedTuple):
    """A regular file that the script has open for writing."""

    file: Any
    encoder: str
    gzip: Any
    """The ``GzipFile`` that wraps the file, or None."""

    @property
    def offset(self) -> int | None:
        """The offset of the next write, or None in append mode."""
        descriptor = self.file.fileno()
        appends = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_APPEND
        return None if appends else os.lseek(descriptor, 0, os.SEEK_CUR)

    def deflation(self) -> Deflation | None:
        """Return the state of the gzip compressor, or None if the file has none.

        A copy of the compressor is flushed, because flushing the original would change the file's bytes.
        """
        if self.gzip is None:
            return None
        pending = self.gzip.compress.copy().flush(zlib.Z_SYNC_FLUSH)
        return Deflation(pending, self.gzip.crc, self.gzip.size)

    def resume_at(self, offset: int | None, deflation: Deflation | None) -> None:
        """Restore the file offset and compressor state of the lost process's handle."""
        self.file.seek(0, os.SEEK_END)  # or a buffered file trusts the position that it last knew
        if offset is not None:
            self.file.seek(offset)
        if deflation is not None:
            self.gzip.compress.flush(zlib.Z_FULL_FLUSH)  # discard what this process has written
            self.file.write(deflation.pending)
            self.gzip.crc = deflation.crc
            self.gzip.size = self.gzip.offset = deflation.length


def flush(files: Iterable[tuple[Any, str]]) -> dict[str, Handle]:
    """Flush the regular files in ``files``, and return their handles by real path.

    Pipes and devices are skipped, because flushing them could block.

    Args:
        files: pairs of a file object and the name of the module that opened it.
    """
    handles: dict[str, Handle] = {}
    compressors: dict[int, GzipFile] = {}
    for file, opener in reversed(list(files)):  # flush wrappers before the files that they wrap
        # The file may be closed, or have an error that the script's next write gets too.
        with suppress(Exception):
            status = os.fstat(file.fileno())
            if not (stat.S_ISREG(status.st_mode) and file.writable()):
                continue
            if isinstance(file, GzipFile):
                compressors[id(file.fileobj)] = file
                if buffer := vars(file).get("_buffer"):  # from Python 3.12 on
                    buffer.flush()
            elif isinstance(file, io.TextIOWrapper) and isinstance(file.buffer, GzipFile):
                # Flushing the compressor too would change the file's bytes.
                with replaced(file.buffer, "flush", lambda *_: None):
                    file.flush()
            else:
                file.flush()
                gzip = compressors.get(id(file))
                encoder = "gzip" if gzip else opener if opener in _ENCODERS else ""
                path = os.readlink(f"/proc/self/fd/{file.fileno()}")
                if status.st_nlink:
                    handles.setdefault(path, Handle(file, encoder, gzip))
    return handles
