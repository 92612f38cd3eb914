"""Flushing a script's buffered output: file buffers, gzip compressors and the queues of writer threads."""

from __future__ import annotations

import fcntl
import io
import os
import queue
import stat
import threading
import time
import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from gzip import GzipFile
from logging.handlers import QueueListener
from typing import Any, NamedTuple

from distroml.runtime.script.inside.shared.logs.ends import Deflation

MAX_QUEUE_WAIT_S, QUEUE_WAIT_SHARE = 1.0, 0.02
"""The limits on waiting for log writer threads: in seconds per step, and as a fraction of the training time."""
_ENCODERS = frozenset(("bz2", "gzip", "lzma", "tarfile", "zipfile"))
_TENSORBOARD = "tensorboard.summary.writer.event_file_writer"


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
                _flush_text_only(file)
            else:
                file.flush()
                gzip = compressors.get(id(file))
                encoder = "gzip" if gzip else opener if opener in _ENCODERS else ""
                path = os.readlink(f"/proc/self/fd/{file.fileno()}")
                if status.st_nlink:
                    handles.setdefault(path, Handle(file, encoder, gzip))
    return handles


def _flush_text_only(text: Any) -> None:
    text.buffer.flush = lambda *_: None
    try:
        text.flush()
    finally:
        del text.buffer.flush


class Queues:
    """A time-budgeted wait for TensorBoard's and ``logging``'s writer threads. Slow ones may fall behind."""

    def __init__(self) -> None:
        self._allowed_s, self._since_s = MAX_QUEUE_WAIT_S, time.monotonic()

    def drain(self) -> bool:
        """Wait for the writer threads within the time budget, and return whether all their queues are empty."""
        now_s = time.monotonic()
        earned_s = QUEUE_WAIT_SHARE * (now_s - self._since_s)
        deadline_s = now_s + min(MAX_QUEUE_WAIT_S, self._allowed_s + earned_s)
        are_empty = all(_await_empty(tasks, deadline_s) for tasks in _queues())
        self._since_s = time.monotonic()
        self._allowed_s = deadline_s - self._since_s
        return are_empty


def event_files() -> Iterator[str]:
    """Yield the real paths of TensorBoard's files, which its threads open anew for each event."""
    for thread in threading.enumerate():
        if type(thread).__module__ == _TENSORBOARD:
            with suppress(AttributeError, OSError, TypeError):
                writer: Any = vars(thread).get("_record_writer")
                yield os.path.realpath(os.fsdecode(writer._writer.filename))


def _queues() -> Iterator[object]:
    for thread in threading.enumerate():
        owner = getattr(vars(thread).get("_target"), "__self__", None)
        if isinstance(owner, QueueListener):
            yield owner.queue
        elif type(thread).__module__ == _TENSORBOARD:
            yield vars(thread).get("_queue")


def _await_empty(tasks: object, deadline_s: float) -> bool:
    if not isinstance(tasks, queue.Queue):  # other kinds do not say when an item is done
        return False
    with tasks.all_tasks_done:
        timeout_s = deadline_s - time.monotonic()
        return tasks.all_tasks_done.wait_for(lambda: not tasks.unfinished_tasks, timeout_s)
