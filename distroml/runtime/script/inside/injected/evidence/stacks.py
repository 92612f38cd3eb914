"""Stack dumps of this process on the node's request. ``inspection.probing`` is the requesting side.

A dedicated thread waits for a signal that is sent to it alone, so no handler is needed and no system call of the
program is interrupted. It needs the GIL to respond. If another thread holds the GIL, a second signal triggers
``faulthandler``. That is only the fallback, because it reads frames without a lock and can crash a process whose
threads are running.

The stacks are followed by one line of JSON, the **account**, with what they do not show: the main thread's line of
source, the error that it handles, and the process's collectives.
"""

from __future__ import annotations

import _thread
import contextlib
import faulthandler
import itertools
import json
import os
import re
import signal
import sys

from .. import callers
from . import collectives

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from types import FrameType
    from typing import Any

ASK, FORCE = 58, 59
"""The real-time signals that request a dump. Libraries count up from 34, or take one of the last three."""
THREAD_NAME = "dml-stacks"
"""The prefix of the thread's name. The response descriptor follows, so the node finds both in ``/proc``."""
FILE_NAME = "distroml-stacks"
END = "End of stacks\n"
ACCOUNT_FOLLOWS = "An account follows\n"
ACCOUNT_S = 0.6
"""How long the account may take, after which an empty one is sent."""
LAST_DUMP = "../../keeping/last-dump-"
"""The file, relative to the program directory and followed by the rank, that a rank leaves if it waited in vain."""
MAX_TEXT_CHARACTERS = 300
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
_accounting = _new_lock()
"""The lock of the thread that makes an account. If that blocks, no further one is started."""
_has_inherited_groups = False
"""Whether this is a fork of a rank. The Flight Recorder is then its parent's, and may be locked for good."""
_WAITED_IN_VAIN = r"(?i)time[d ]*out|connection (closed|reset)"


def install(directory: str) -> None:
    """Serve stack dumps in this process and its forks. Called once at interpreter startup.

    Args:
        directory: holds the response file if this Python has no ``os.memfd_create``.
    """

    def after_fork() -> None:
        global _accounting, _has_inherited_groups
        caller = sys._getframe().f_back
        if caller is None or caller.f_code.co_name != "_execute_child":  # subprocess will exec
            _accounting, _has_inherited_groups = _new_lock(), bool(collectives.members_by_group())
            _listen(directory)

    _listen(directory)
    os.register_at_fork(after_in_child=after_fork)


def leave_last_dump(directory: str) -> None:
    """At the exit of a rank whose collective has timed out, write where it had waited. Nobody can ask it later."""
    error = getattr(sys, "last_value", None)
    with contextlib.suppress(Exception):
        if not isinstance(error, RuntimeError) or not re.search(_WAITED_IN_VAIN, str(error)):
            return
        places: list[tuple[FrameType, int]] = []
        link = error.__traceback__
        while link is not None:
            places.insert(0, (link.tb_frame, link.tb_lineno))
            link = link.tb_next
        # The node knows the script by the pid of its first process, which may be a shell.
        text = f"{os.getpid()} {os.getppid()} {os.getpgrp()}\n{os.getcwd()}\n"
        text += _thread_text(0, "MainThread", places) + END + _bounded_account(places[0], error)
        path = os.path.join(directory, LAST_DUMP + os.environ["RANK"])
        with open(path, "w", encoding="utf-8", errors="backslashreplace") as file:
            file.write(text)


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
        named.acquire(timeout=START_S)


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
        # After a fork, the sandbox would keep this thread waiting for the one that waits for it.
        with callers.Unseen(), open("/proc/thread-self/comm", "wb", buffering=0) as name:
            name.write(f"{THREAD_NAME}{descriptor}".encode())
    except OSError:
        return
    finally:
        named.release()
    while True:
        signal.sigwait([ASK])
        with contextlib.suppress(Exception):
            os.write(descriptor, _dump(main).encode(errors="backslashreplace"))
            place = next(_places(sys._current_frames().get(main)), None)
            os.write(descriptor, _bounded_account(place, _error_of(main)).encode())
        place = None  # a frame keeps its variables alive


def _dump(main: int) -> str:
    """Return the stacks of all other threads in ``faulthandler``'s format, with thread names added."""
    known, texts = _threads(), []
    frames = sys._current_frames()
    del frames[_own_ident()]  # or this frame would keep all others alive, in a cycle
    for ident, frame in frames.items():
        name = "MainThread" if ident == main else getattr(known.get(ident), "name", "")
        texts.append(_thread_text(ident, name, _places(frame)))
    return "".join(texts) + ACCOUNT_FOLLOWS + END


def _threads() -> dict[int, Any]:
    # Not ``threading.enumerate``: it takes a lock, which a thread that hangs may have.
    return dict(getattr(sys.modules.get("threading"), "_active", {}))


def _places(frame: FrameType | None) -> Iterator[tuple[FrameType, int]]:
    return ((outer, outer.f_lineno) for outer in callers.outwards(frame))


def _thread_text(ident: int, name: str, places: Iterable[tuple[FrameType, int]]) -> str:
    lines = [
        f'  File "{frame.f_code.co_filename}", line {number} in {frame.f_code.co_name}\n'
        for frame, number in itertools.islice(places, MAX_FRAMES + 1)
    ]
    if len(lines) > MAX_FRAMES:
        lines[-1] = "  ...\n"
    head = f"Thread {ident:#x} [{' '.join(name.split())}] (most recent call first):\n"
    return head + "".join(lines)


def _error_of(thread: int) -> BaseException | None:
    """Return the error that has ended the script, or else the one that a thread is handling."""
    by_thread: dict[int, Any] = getattr(sys, "_current_exceptions", dict)()
    handled = by_thread.get(thread)
    handled = handled[1] if isinstance(handled, tuple) else handled  # before Python 3.12
    error: BaseException | None = getattr(sys, "last_value", handled)
    return error


def _bounded_account(place: tuple[FrameType, int] | None, error: BaseException | None) -> str:
    """Return the account as a line, as far as another thread has made it within ``ACCOUNT_S``."""
    account: dict[str, Any] = {}
    lock = _accounting

    def _account_for_the_node() -> None:
        with contextlib.suppress(Exception):
            _fill(account, place, error)
        lock.release()

    if lock.acquire(blocking=False):
        try:
            _start_thread(_account_for_the_node, ())
        except RuntimeError:  # Python 3.12 starts no thread at its exit
            _account_for_the_node()
        if lock.acquire(timeout=ACCOUNT_S):
            lock.release()
    return json.dumps(account.copy()) + "\n"


def _fill(
    account: dict[str, Any], place: tuple[FrameType, int] | None, error: BaseException | None
) -> None:
    """Add facts to an account, those first that cannot block."""
    if isinstance(error, Exception):
        first_line = str(error).strip().partition("\n")[0]
        account["error"] = f"{type(error).__name__}: {first_line}"[:MAX_TEXT_CHARACTERS]
    if not _has_inherited_groups:
        members = collectives.members_by_group()
        peers = collectives.peers_in(place[0]) if place else []
        account["peers"] = peers
        background = {
            str(ident)
            for ident, thread in _threads().items()
            if not thread.name.startswith(("MainThread", "Dummy-"))  # such as those of autograd
        }
        summary = collectives.progress(members, background)
        account.update(summary, peers=peers or summary["peers"])
    if place is not None:
        with open(place[0].f_code.co_filename, encoding="utf-8", errors="replace") as source:
            line = next(itertools.islice(source, place[1] - 1, None))
        account["line"] = line.strip()[:MAX_TEXT_CHARACTERS]
