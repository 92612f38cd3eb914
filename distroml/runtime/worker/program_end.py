"""The end of the user's program in a worker, as Python would end it.

Threads are waited for, exit handlers run, objects are finalized, files are flushed and closed. It is done here step by step
since Python's own end stops daemon threads first: the one that must still report to the agent, and Gloo's, which may be blocked
for good. All of it is the user's code, so it may raise, and it has ``END_LIMIT_S``.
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
"""Time for a last upload. A thread that never ends would keep a plain program alive, but must not
block a job."""
STUCK_LIMIT_S = 5.0
"""Extra time for a process that is stuck outside Python, which only a signal or C code can end."""
MAX_AWAITED = 4
"""Most threads and code locations that are named when the limit expires."""
_KEPT = (ModuleType, type, FunctionType, BuiltinFunctionType)
"""Names that a module's finalizers may need."""


class ProgramEnd:
    """Ends the program in the main thread, watched by another one."""

    def __init__(self, limit_s: float = END_LIMIT_S) -> None:
        self.error: BaseException | None = None
        """What ended the program, if something did."""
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
        """Return when the program has ended; if the limit expires, end the process.

        Args:
            modules: the user's own; what they hold is finalized.
            overdue: called in a thread if the program has not ended within ``overdue_s``; it goes
                on ending.
            exit_code: of the process, if the limit ends it.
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
    """Write out what files still hold in memory, those of C libraries too."""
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
    """Those made in this process; what is shared with the forkserver is not listed."""
    for one in gc.get_objects():
        if issubclass(type(one), _IOBase):  # io.IOBase would be asked about each class again
            with contextlib.suppress(Exception):
                if not one.closed and one.writable():
                    yield one


def _depth(file: _IOBase) -> int:
    """How many layers a file wraps (text over compression over a buffer); outer ones must be closed
    first."""
    if isinstance(file, io.TextIOBase):
        return 0
    return 2 if type(file).__module__ == "_io" else 1


def _standard_streams() -> list[object]:
    streams = [sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__]
    return [*streams, *(getattr(stream, "buffer", None) for stream in streams)]


def _awaited() -> list[str]:
    """The threads that keep the program from ending, and where the main thread is."""
    main = threading.main_thread()
    threads = [one for one in threading.enumerate() if not one.daemon and one is not main]
    told = [f"thread '{one.name}'" for one in threads]
    frame: FrameType | None = sys._current_frames().get(main.ident or 0)
    while frame is not None and frame.f_code.co_filename != __file__:
        name = frame.f_code.co_name
        told.append(f"{name} in {frame.f_code.co_filename}, line {frame.f_lineno}")
        frame = frame.f_back
    return told[:MAX_AWAITED]
