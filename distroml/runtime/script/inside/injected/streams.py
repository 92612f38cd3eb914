"""Handles the standard streams of a script under ``distroml-run``.

They are the launcher's own, as under torchrun, so terminals, pipes and the order of lines behave as they do there. The job's log,
from which tracebacks and printed metrics are read, gets a copy of what Python writes to them, and the worker can read the last
message that native code wrote to stderr.
"""

from __future__ import annotations

import contextlib
import json
import os
import posix
import sys

from .hooks.features import STEERS
from .hooks.table import OUTPUT
from .line import DIRECTORY, HELD_ERRORS, HELD_OUTPUT, STREAMS

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from .hooks.wrappers import Call

BUFFER_SUFFIX = ".stderr"
"""The suffix that turns the path of the job's log into that of the worker's buffer for the C library's stderr."""
_LINE_BUFFERED, _UNBUFFERED = 1, 2
_READ_AND_WRITE, _SHARED = 3, 1
log_descriptors: list[int] = []
"""The descriptors through which this process copies its output into the job's log."""


def take_over(directory: str, *, shows_held: bool) -> None:
    """Give a released standby process the standard streams of its rank.

    With ``shows_held``, also print the output that it wrote while it waited.
    """
    import shutil  # the gate has imported it, and other processes need not

    for number, target in enumerate(_orders(directory)["targets"]):
        source = target if isinstance(target, int) else os.open(target, os.O_WRONLY | os.O_APPEND)
        os.dup2(source, number)
        os.close(source)
    for number, name in ((1, HELD_OUTPUT), (2, HELD_ERRORS)) if shows_held else ():
        path = os.path.join(directory, name)
        with contextlib.suppress(OSError), open(path, "rb") as held, open(
            os.dup(number), "wb"
        ) as to:
            shutil.copyfileobj(held, to)
    for stream in filter(None, (sys.__stdin__, sys.__stdout__, sys.__stderr__)):
        with contextlib.suppress(OSError, ValueError):  # the script has closed or detached it
            _adapt(stream)


def _adapt(stream: Any) -> None:
    """Correct what Python remembers of a stream that was a file, and may now be a pipe or a terminal."""
    try:
        os.lseek(stream.fileno(), 0, os.SEEK_CUR)
    except OSError:
        raw = getattr(stream.buffer, "raw", stream.buffer)
        # A text stream that was seekable at its creation still asks for its position in ``reconfigure``.
        raw.seekable, raw.tell = lambda: False, lambda: 0
    if stream.isatty() and not stream.write_through:
        stream.reconfigure(line_buffering=True)


def copy_to_log(directory: str) -> None:
    """Start copying this process's writes to its rank's stdout and stderr into the job's log."""
    if not OUTPUT.is_on:
        return
    with contextlib.suppress(OSError, ValueError):
        orders = _orders(directory)
        log = os.open(orders["log"], os.O_WRONLY | os.O_APPEND)
        log_descriptors.append(log)
        for name, stream in ("sys.stdout", sys.__stdout__), ("sys.stderr", sys.__stderr__):
            # The output of a child process may go to a pipe or file of the script's instead.
            if stream and identity(stream.fileno()) in orders["identities"]:
                OUTPUT.note(name)
                _copy_writes(getattr(stream.buffer, "raw", stream.buffer), log)
        if identity(2) == orders["identities"][1]:
            _copy_plain_errors(log)
            _share_native_errors(orders["log"] + BUFFER_SUFFIX)


def of_launcher() -> list[list[int]]:
    """Return the identities of the stdout and stderr that ``distroml-run`` has given to this rank, if any."""
    try:
        return list(_orders(os.environ[DIRECTORY])["identities"])
    except (KeyError, OSError, ValueError):
        return []


def identity(file: int | str) -> list[int]:
    """Return the device and inode numbers that identify a file, pipe or terminal."""
    status = os.stat(file)
    return [status.st_dev, status.st_ino]


def _copier(log: int) -> Callable[[Any, int | None], None]:
    """Return a function that appends the first bytes of a buffer to the log, given how many of them were written."""
    # Bound now, since scripts still print while the interpreter takes its modules apart.
    append, stat, is_same = posix.write, os.fstat, os.path.samestat
    opened, ignoring_errors = stat(log), contextlib.suppress(OSError, TypeError)

    def copy(data: Any, count: int | None) -> None:
        with ignoring_errors:
            if count and is_same(stat(log), opened):  # a daemon closes and reuses all descriptors
                append(log, memoryview(data).cast("B")[:count])

    return copy


def _copy_writes(raw: Any, log: int) -> None:
    write, copy = raw.write, _copier(log)

    def write_and_copy(data: Any) -> int | None:
        count: int | None = write(data)
        copy(data, count)
        return count

    raw.write = write_and_copy


def _copy_plain_errors(log: int) -> None:
    copy = _copier(log)

    def has_written(call: Call) -> None:
        if call.arguments[0] == 2:
            copy(call.arguments[1], call.result)

    OUTPUT.observe(os, "write", after=has_written)


def _share_native_errors(path: str) -> None:
    """Have the C library assemble each line for stderr in the worker's buffer, where it outlasts an abort.

    No Python runs on the way, so a thread of torch can still end a process whose interpreter is stuck. Only one process
    of a rank has the buffer: the lock lasts as long as the mapping, which is never undone.
    """
    with contextlib.suppress(ImportError), open(path, "r+b", buffering=0) as file:
        import ctypes
        import fcntl

        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        libc, pointer = ctypes.CDLL(None), ctypes.c_void_p
        size = ctypes.c_size_t(os.fstat(file.fileno()).st_size)
        stderr = pointer(pointer.in_dll(libc, "stderr").value)
        libc.mmap.restype = pointer
        at = libc.mmap(None, size, _READ_AND_WRITE, _SHARED, file.fileno(), ctypes.c_long(0))
        if at != pointer(-1).value:
            libc.setvbuf(stderr, pointer(at), _LINE_BUFFERED, size)
            OUTPUT.note("libc-stderr", STEERS)
            os.register_at_fork(
                after_in_child=lambda: libc.setvbuf(stderr, None, _UNBUFFERED, ctypes.c_size_t(0))
            )


def _orders(directory: str) -> Any:
    with open(os.path.join(directory, STREAMS), "rb") as file:
        return json.load(file)
