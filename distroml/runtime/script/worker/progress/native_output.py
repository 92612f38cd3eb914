"""What native code wrote to stderr before a script ended under ``distroml-run``.

The ranks write straight to the launcher's streams, and a relay in between would cost them their terminal and the order
of their lines. The worker instead lends the script the memory in which the C library assembles each message for stderr
(``injected.streams``), and reads the last one afterwards.
"""

from __future__ import annotations

import contextlib
import os
import stat
from pathlib import Path

from distroml.common.host.memory import memory_files
from distroml.runtime.script.inside.injected.streams import BUFFER_SUFFIX
from distroml.runtime.script.worker.progress.failure import READ_BYTES, NativeText, end_of_file


class NativeOutput:
    """One worker's view of its scripts' native stderr.

    Args:
        stderr: the descriptor of the launcher's stderr.
    """

    def __init__(self, log: str, stderr: int) -> None:
        self._link, self._stderr = Path(log + BUFFER_SUFFIX), stderr
        self._buffer: int | None = None
        self._begins: int | None = None

    def begin(self) -> None:
        """Forget earlier output. Call it before a new process runs the script."""
        status = os.fstat(self._stderr)
        self._begins = status.st_size if stat.S_ISREG(status.st_mode) else None
        with contextlib.suppress(OSError):
            if self._buffer is None:  # not a file, whose mapping a full disk would turn into SIGBUS
                self._buffer = memory_files.create("distroml-stderr")
            os.pwrite(self._buffer, bytes(READ_BYTES), 0)
            self._link.unlink(missing_ok=True)
            self._link.symlink_to(f"/proc/{os.getpid()}/fd/{self._buffer}")

    def read(self) -> NativeText:
        """Return what is known of the native output since ``begin``."""
        buffered = b"" if self._buffer is None else os.pread(self._buffer, READ_BYTES, 0)
        file = Path(f"/proc/self/fd/{self._stderr}")
        return NativeText(
            last_message=buffered.partition(b"\0")[0].decode(errors="replace"),
            of_all_ranks="" if self._begins is None else end_of_file(file, self._begins),
        )
