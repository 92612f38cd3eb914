"""Tells the worker with which exception this process leaves, or that it has none, before its exit handlers run.

The other ranks fail as soon as this one closes its connections, and may exit sooner. So the exception is dated when it
reaches ``destroy_process_group`` or the top of the script, whichever comes first.
"""

from __future__ import annotations

import _thread
import atexit
import contextlib
import json
import os
import sys
import time

from .. import callers
from ..hooks.table import ERRORS
from . import disks

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import FrameType, TracebackType
    from typing import Any

    from ..hooks.imports import Imports
    from ..hooks.wrappers import Call
    from ..line import Line

MAX_OWN_FRAMES = 3
MAX_CHAIN = 16
MAX_MESSAGE_CHARACTERS = 1600
MAX_TRACEBACK_BYTES = 3600
"""The size limit of a traceback as JSON, which lets it fit into one line of the pipe."""
_HEADER = "Traceback (most recent call last):\n"


class Reporter:
    """The hooks that see an exception on its way out.

    Args:
        is_held: returns whether this is a standby process that has not been released.
    """

    def __init__(self, line: Line, is_held: Callable[[], bool]) -> None:
        self._line, self._is_held = line, is_held
        self._main = os.getpid(), _thread.get_ident()
        self._has_ended = False
        self._first_seen: tuple[int, type, float] | None = None
        """The id and type of the last reported exception, with its time. A reference would keep its frames alive."""

    def install(self, imports: Imports) -> None:
        def watch_group(module: Any) -> None:
            ERRORS.observe(module, "destroy_process_group", self._leaves_group)

        # The script may have its own sys.excepthook. Whatever that does, one of these comes next.
        imports.after(
            "threading", lambda module: ERRORS.observe(module, "_shutdown", self._returns)
        )
        atexit.register(ERRORS.safely, self._returns)
        ERRORS.observe(os, "_exit", self._ends)
        ERRORS.observe(sys, "exit", self._exits)
        imports.after("torch.distributed.distributed_c10d", watch_group)

    def write_failed(self, path: object) -> None:
        """Report the file system of a file that could not be saved, before the script removes the part that was."""
        with self._harmless():
            self._tell_disk(disks.path_of(path))

    def _leaves_group(self, call: Call) -> None:
        if call.argument(0, "group") is None:
            self._ends()
            if isinstance(sys.exc_info()[1], (Exception, SystemExit)):
                self._report(*sys.exc_info()[1:])

    def _exits(self, call: Call) -> None:
        self._ends()
        error = SystemExit(call.argument(0))
        error.__context__ = sys.exc_info()[1]
        self._report(error, None, is_leaving=False)  # the script may still catch it

    def _returns(self, _: object = None) -> None:
        """Report how the script has ended, which it has not while one of its threads works on."""
        self._ends()
        threads = list(getattr(sys.modules.get("threading"), "_active", {}).values())
        is_alone = all(thread.daemon or thread.ident == self._main[1] for thread in threads)
        if is_alone and not (self._has_ended or self._is_held()):
            self._line.tell("Returned", os.getpid())

    def _ends(self, _: object = None) -> None:
        """Report the exception that has reached the top of the script, if there is one."""
        error, trace = getattr(sys, "last_value", None), getattr(sys, "last_traceback", None)
        if error is not None and not self._has_ended and _is_uncaught(error, trace):
            self._has_ended = True
            self._report(error, trace)

    def _report(self, error: Any, trace: TracebackType | None, *, is_leaving: bool = True) -> None:
        if self._is_held() or self._main != (os.getpid(), _thread.get_ident()):
            return
        with self._harmless():
            chain, at_s = _chain(error), time.monotonic()
            known = self._first_seen
            if known and any((id(link), type(link)) == known[:2] for link in chain):
                at_s = known[2]
            self._first_seen = id(chain[0]), type(chain[0]), at_s
            # A traceback begins at the frame that handles it.
            outer = trace.tb_frame.f_back if trace else None if is_leaving else sys._getframe()
            stacks = [(chain[0], _frames_of(chain[0].__traceback__))] if len(chain) > 1 else []
            stacks.append((error, [*_stack_at(outer), *_frames_of(trace)]))
            text = _fitting([(_quoted(frames), _message(link)) for link, frames in stacks])
            self._line.tell("Raises", os.getpid(), at_s, text, _exit_code(error), is_leaving)
            self._tell_disk(disks.written_by(chain))

    def _tell_disk(self, path: str) -> None:
        if path and (facts := disks.facts_of(path)):
            self._line.tell("WriteFailed", facts)

    @contextlib.contextmanager
    def _harmless(self) -> Iterator[None]:
        with contextlib.suppress(Exception), callers.Unseen():
            yield


def _is_uncaught(error: BaseException, trace: TracebackType | None) -> bool:
    """Return whether Python has ended the script with this exception. Debuggers and pytest set ``sys.last_value`` too."""
    if trace is None:
        return isinstance(error, SyntaxError)
    top = trace.tb_frame
    if top.f_back is not None and top.f_back.f_code.co_name == "_run_module_as_main":
        top = top.f_back  # a script with stored marks leaves that frame out
    return top.f_back is None and top.f_code.co_name in ("<module>", "_run_module_as_main")


def _exit_code(error: BaseException) -> int | None:
    if not isinstance(error, SystemExit):
        return None
    return int(error.code) % 256 if isinstance(error.code, int) else int(error.code is not None)


def _chain(error: BaseException) -> list[BaseException]:
    """Return an exception after those that led to it, as Python prints them."""
    chain = [error]
    while len(chain) < MAX_CHAIN:
        link = chain[0]
        earlier = link.__cause__ if link.__suppress_context__ else link.__context__
        if earlier is None:
            break
        if isinstance(earlier, SystemExit):
            return chain
        chain.insert(0, earlier)
    return chain


def _frames_of(trace: TracebackType | None) -> list[tuple[str, int, str]]:
    frames = []
    while trace is not None:
        code = trace.tb_frame.f_code
        frames.append((code.co_filename, trace.tb_lineno, code.co_name))
        trace = trace.tb_next
    return frames


def _stack_at(frame: FrameType | None) -> list[tuple[str, int, str]]:
    frames = [*callers.outwards(frame)][::-1]
    return [(each.f_code.co_filename, each.f_lineno, each.f_code.co_name) for each in frames]


def _quoted(frames: list[tuple[str, int, str]]) -> str:
    """Format the user's innermost frames, and the library's frame that raised."""
    hooks = os.path.dirname(os.path.dirname(__file__))
    frames = [frame for frame in frames if not frame[0].startswith(hooks)]
    own = [frame for frame in frames if not callers.is_library(frame[0])][-MAX_OWN_FRAMES:]
    shown = own if own[-1:] == frames[-1:] else own + frames[-1:]
    return "".join(f'  File "{file}", line {line or 0}, in {name}\n' for file, line, name in shown)


def _message(error: BaseException) -> str:
    module, name = type(error).__module__, type(error).__qualname__
    name = name if module in ("builtins", "__main__") else f"{module}.{name}"
    if isinstance(error, SyntaxError) and error.filename:
        return f'  File "{error.filename}", line {error.lineno or 0}\n{name}: {error.msg}'
    try:
        text = str(error)
    except Exception:
        text = ""
    return f"{name}: {text}" if text else name


def _fitting(errors: list[tuple[str, str]]) -> str:
    """Join frames and messages into a traceback that fits. A message keeps its end, where a child's error is."""
    most = MAX_MESSAGE_CHARACTERS
    while most:
        text = "".join(f"{_HEADER}{frames}{_cut(message, most)}\n" for frames, message in errors)
        text = text.encode(errors="replace").decode()
        if len(json.dumps(text)) <= MAX_TRACEBACK_BYTES:
            return text
        most //= 2
    return ""


def _cut(message: str, most: int) -> str:
    if len(message) <= most:
        return message
    before, header, frames = message.rpartition(_HEADER)
    if not header:
        return f"{message[:most]} [...]"
    # The message of a child process, such as a loader worker, has that process's own traceback.
    lines = frames.splitlines()
    places = [at for at, line in enumerate(lines) if line.startswith('  File "')]
    own = [at for at in places if not callers.is_library(lines[at].split('"')[1])]
    kept = [lines[at] for at in sorted({*own[-MAX_OWN_FRAMES:], *places[-1:]})]
    kept += [line for line in lines if not line.startswith(" ")]
    return before[: most // 4] + header + "\n".join(kept)[:most]
