"""Stack dumps of this process on the node's request. ``inspection.probing`` is the requesting side.

A dedicated thread waits for a signal that is sent to it alone, so no handler is needed and no system call of the
program is interrupted. It needs the GIL to respond. If another thread holds the GIL, a second signal triggers
``faulthandler``. That is only the fallback, because it reads frames without a lock and can crash a process whose
threads are running.
"""

from __future__ import annotations

import _thread
import contextlib
import faulthandler
import os
import signal
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import FrameType

ASK, FORCE = 58, 59
"""The real-time signals that request a dump. Libraries count up from 34, or take one of the last three."""
THREAD_NAME = "dml-stacks"
"""The prefix of the thread's name. The response descriptor follows, so the node finds both in ``/proc``."""
FILE_NAME = "distroml-stacks"
END = "End of stacks\n"
MAX_FRAMES = 100
"""The frame limit per thread, the same as in ``faulthandler``."""
START_S = 5.0

# The script may replace these, as gevent does.
_start_thread, _new_lock, _own_ident = (
    _thread.start_new_thread,
    _thread.allocate_lock,
    _thread.get_ident,
)
_answers: tuple[int, os.stat_result] | None = None


def install(directory: str) -> None:
    """Serve stack dumps in this process and its forks. Called once at interpreter startup.

    Args:
        directory: holds the response file if this Python has no ``os.memfd_create``.
    """

    def after_fork() -> None:
        caller = sys._getframe().f_back
        if caller is None or caller.f_code.co_name != "_execute_child":  # subprocess will exec
            _listen(directory)

    _listen(directory)
    os.register_at_fork(after_in_child=after_fork)


def _listen(directory: str) -> None:
    """Start the responding thread. If no descriptor or thread is available, the program runs without it."""
    with contextlib.suppress(OSError, RuntimeError, ValueError):
        descriptor = _open_answers(directory)
        faulthandler.unregister(FORCE)
        signal.signal(FORCE, signal.SIG_IGN)  # what faulthandler puts back as the interpreter ends
        faulthandler.register(FORCE, descriptor, all_threads=True)
        named = _new_lock()
        named.acquire()
        # The thread inherits the mask, and so never takes a signal that is meant for the program.
        before = signal.pthread_sigmask(signal.SIG_SETMASK, set(signal.valid_signals()) - {FORCE})
        try:
            _start_thread(_answer_the_node, (descriptor, _own_ident(), named))
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
        named.acquire(timeout=START_S)  # the fence of a standby process would hold its write back


def _open_answers(directory: str) -> int:
    global _answers
    with contextlib.suppress(OSError):
        if _answers is not None and os.path.samestat(os.fstat(_answers[0]), _answers[1]):
            os.close(_answers[0])  # the parent's
    if hasattr(os, "memfd_create"):
        initial_descriptor = os.memfd_create(FILE_NAME)
    else:
        path = os.path.join(directory, f"{FILE_NAME}-{os.getpid()}")
        initial_descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        os.unlink(path)
    try:  # append, because the node truncates the file before each request
        descriptor = os.open(f"/proc/self/fd/{initial_descriptor}", os.O_WRONLY | os.O_APPEND)
    finally:
        os.close(initial_descriptor)
    _answers = descriptor, os.fstat(descriptor)
    return descriptor


def _answer_the_node(descriptor: int, main: int, named: _thread.LockType) -> None:
    try:
        with open("/proc/thread-self/comm", "wb", buffering=0) as name:
            name.write(f"{THREAD_NAME}{descriptor}".encode())
    except OSError:
        return
    finally:
        named.release()
    while True:
        signal.sigwait([ASK])
        with contextlib.suppress(Exception):
            os.write(descriptor, _dump(main).encode(errors="backslashreplace"))


def _dump(main: int) -> str:
    """Return the stacks of all other threads in ``faulthandler``'s format, with thread names added."""
    # Not ``threading.enumerate``: it takes a lock, which a thread that hangs may have.
    known = dict(getattr(sys.modules.get("threading"), "_active", {}))
    lines = []
    frames = sys._current_frames()
    del frames[_own_ident()]  # or this frame would keep all others alive, in a cycle
    for ident, frame in frames.items():
        name = "MainThread" if ident == main else getattr(known.get(ident), "name", "")
        lines.append(f"Thread {ident:#x} [{' '.join(name.split())}] (most recent call first):\n")
        lines += _lines_of(frame)
    return "".join(lines) + END


def _lines_of(frame: FrameType | None) -> list[str]:
    lines: list[str] = []
    while frame is not None and len(lines) < MAX_FRAMES:
        code = frame.f_code
        lines.append(f'  File "{code.co_filename}", line {frame.f_lineno} in {code.co_name}\n')
        frame = frame.f_back
    return lines if frame is None else [*lines, "  ...\n"]
