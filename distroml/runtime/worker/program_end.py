"""Shuts down the user's program in a worker, as the interpreter would at exit.

It joins threads, runs exit handlers, finalizes objects, and flushes and closes files. The interpreter's own shutdown is
unsuitable because of two kinds of daemon threads: the one that must still report to the agent, and Gloo's, which may be
blocked forever. Every step runs user code, so errors are caught and the total time is limited to ``END_LIMIT_S``.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import faulthandler
import gc
import io
import sys
import threading
import traceback
from _io import _IOBase
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from os import _exit  # the user's code may replace os._exit
from types import BuiltinFunctionType, FrameType, FunctionType, ModuleType

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.control.worker_side.error_text import printed

END_LIMIT_S = 20.0
"""The time limit for the shutdown. It allows a last upload, but keeps an endless thread from blocking the job."""
STUCK_LIMIT_S = 5.0
"""Extra time for a process that is stuck outside Python, which only a signal or C code can end."""
MAX_AWAITED = 4
"""Most threads and code locations that are named when the limit expires."""
_KEPT = (ModuleType, type, FunctionType, BuiltinFunctionType)
"""The types of module globals that are not cleared, because finalizers may need them."""
_awaiting_close: list[_IOBase] = []


class ProgramEnd:
    """Shuts down the user's program in the main thread, while a watchdog thread enforces a time limit."""

    def __init__(self, limit_s: float = END_LIMIT_S) -> None:
        self.error: BaseException | None = None
        """The exception that ended the program, if any."""
        self._limit_s = limit_s
        self._step = ""
        self._done = threading.Event()

    def run(
        self,
        modules: Iterable[ModuleType],
        overdue: Callable[[], None],
        overdue_s: float,
        exit_code: int,
    ) -> None:
        """Shut the program down, and exit the process if that exceeds the time limit.

        Args:
            modules: the user's modules, whose globals are finalized.
            overdue: called from another thread after ``overdue_s`` seconds, while the shutdown continues.
            exit_code: the process's exit code if the time limit expires.
        """
        faulthandler.dump_traceback_later(self._limit_s + STUCK_LIMIT_S, exit=True, file=2)
        watch = partial(self._watch, overdue, overdue_s, exit_code)
        threading.Thread(target=watch, name="program-end", daemon=True).start()
        for step, work in (
            ("its sys.excepthook", self._call_hook),
            ("its threads", threading._shutdown),  # type: ignore[attr-defined]
            ("its exit handlers", atexit._run_exitfuncs),
            ("its objects", partial(_finalize, list(modules))),
            ("its open files", close_files),
        ):
            self._step = step
            try:
                work()
            except BaseException as error:  # like Python: print it and continue the shutdown
                say(f"ignored while the program ended ({step}): {printed(error)}")
        self._done.set()
        faulthandler.cancel_dump_traceback_later()

    def _call_hook(self) -> None:
        """Call the user's hook for uncaught exceptions, then release what the error holds."""
        error, self.error = self.error, None
        if error is None:
            return
        if sys.excepthook is not sys.__excepthook__ and not isinstance(error, SystemExit):
            sys.excepthook(type(error), error, error.__traceback__)
        traceback.clear_frames(error.__traceback__)

    def _watch(self, overdue: Callable[[], None], overdue_s: float, exit_code: int) -> None:
        if self._done.wait(overdue_s):
            return
        overdue()
        if self._done.wait(max(0.0, self._limit_s - overdue_s)):
            return
        say(
            f"the program did not end within {self._limit_s:g} s, and is ended now; it waited for {self._step}: "
            f"{', '.join(_awaited()) or 'nothing that can be named'}"
        )
        _exit(exit_code)


def _finalize(modules: list[ModuleType]) -> None:
    """Drop what the user's modules hold, so that its finalizers run: Python does so when it unloads the modules."""
    # Daemon threads would be stopped by now; here they may miss something, which is no error.
    threading.excepthook = lambda _: None
    # The collector would finalize the layers of a compressed file in any order, and lose its end.
    _awaiting_close.extend(_open_files())
    for has_finalizer in (True, False):  # finalizers may use the module's other names
        for names in map(vars, modules):
            for name in list(names):
                kind = type(names[name])
                if hasattr(kind, "__del__") is has_finalizer and _is_dropped(name, kind):
                    names[name] = None
        gc.collect()


def _is_dropped(name: str, kind: type) -> bool:
    return not name.startswith("__") and not issubclass(kind, _KEPT)


def close_files() -> None:
    """Close all writable files, and flush the standard streams and the buffers of C libraries."""
    standard = _standard_streams()
    for file in sorted(_open_files(), key=_depth):
        with contextlib.suppress(Exception):
            if file in standard:
                file.flush()
            else:
                file.close()
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()
    ctypes.CDLL(None).fflush(None)


def _open_files() -> Iterator[_IOBase]:
    """Yield the open writable files of this process, except those inherited from the forkserver."""
    for candidate in gc.get_objects():
        if issubclass(type(candidate), _IOBase):  # io.IOBase would be asked about each class again
            with contextlib.suppress(Exception):
                if not candidate.closed and candidate.writable():
                    yield candidate


def _depth(file: _IOBase) -> int:
    """Return a sort key that closes outer layers first: text, then compression, then buffers and raw files.

    A compressed file may have a buffer and a raw stream of its own, through which it writes to the real file.
    """
    if isinstance(file, io.TextIOBase):
        return 0
    if not _is_built_in(file):
        return 3 if isinstance(file, io.RawIOBase) else 1
    return 4 if _is_built_in(getattr(file, "raw", file)) else 2


def _is_built_in(file: object) -> bool:
    return type(file).__module__ == "_io"


def _standard_streams() -> list[object]:
    streams = [sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__]
    return [*streams, *(getattr(stream, "buffer", None) for stream in streams)]


def _awaited() -> list[str]:
    """Describe the threads that keep the program from exiting, and the main thread's stack."""
    main = threading.main_thread()
    threads = [
        thread for thread in threading.enumerate() if not thread.daemon and thread is not main
    ]
    descriptions = [f"thread '{thread.name}'" for thread in threads]
    frame: FrameType | None = sys._current_frames().get(main.ident or 0)
    while frame is not None and frame.f_code.co_filename != __file__:
        name = frame.f_code.co_name
        descriptions.append(f"{name} in {frame.f_code.co_filename}, line {frame.f_lineno}")
        frame = frame.f_back
    return descriptions[:MAX_AWAITED]
