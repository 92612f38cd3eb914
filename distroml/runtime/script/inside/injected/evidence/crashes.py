"""Has ``faulthandler`` write the Python frames of a thread that crashes into a file of the worker's.

The process then dies of the same signal as without it. A script that enables ``faulthandler`` itself gets it for itself.
"""

from __future__ import annotations

import atexit
import contextlib
import faulthandler
import os
import signal
import sys

from ..hooks.table import ERRORS
from ..line import CRASHES

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from ..hooks.imports import Imports

_SIGNALS = (signal.SIGSEGV, signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGABRT)
"""The signals that ``faulthandler`` takes."""


def install(directory: str, imports: Imports) -> None:
    """Record the crashes of this process and its forks. Called once at interpreter startup."""
    if faulthandler.is_enabled() or not ERRORS.is_on:  # PYTHONFAULTHANDLER or -X enables it
        return
    with contextlib.suppress(OSError, RuntimeError):
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT
        handler = _Handler(os.open(os.path.join(directory, CRASHES), flags, 0o600))
        imports.after(
            "torch.utils.data._utils.signal_handling",
            lambda module: ERRORS.steer(
                module, "_set_worker_signal_handlers", handler.in_loader_worker
            ),
        )


class _Handler:
    """DistroML's use of ``faulthandler``, which the script does not see."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor, self._is_ours = descriptor, True
        self._enable = faulthandler.enable
        self._disable: Callable[[], Any] = faulthandler.disable  # it returns whether it was enabled
        self._begin()
        ERRORS.note("crash-signals")
        ERRORS.steer(faulthandler, "enable", self._hand_over)
        ERRORS.steer(
            faulthandler, "is_enabled", lambda is_enabled: not self._is_ours and is_enabled()
        )
        ERRORS.steer(faulthandler, "disable", lambda _: not self._is_ours and self._withdraw())
        atexit.register(self._before_finalization)

    def in_loader_worker(self, set_handlers: Callable[[], None]) -> None:
        """Let torch set its handlers, which replace all others, and put ours in front of them."""
        if self._is_ours:
            self._withdraw()
        set_handlers()
        if self._is_ours:
            with contextlib.suppress(OSError, RuntimeError):
                self._begin()

    def _begin(self) -> None:
        # Reading the frames of running threads could crash again, with another signal.
        # A trace of the C stack allocates memory, which could block the handler for ever.
        more = {"c_stack": False} if sys.version_info >= (3, 14) else {}
        self._enable(self._descriptor, all_threads=False, **more)

    def _hand_over(self, enable: Callable[..., None], /, *arguments: Any, **named: Any) -> None:
        enable(*arguments, **named)
        self._is_ours = False

    def _before_finalization(self) -> None:
        if _actions_if_mixed():  # or Python would disable faulthandler in the plain way
            self._withdraw()

    def _withdraw(self) -> bool:
        """Disable ``faulthandler``, but keep the handlers that others have set since, and return whether it was enabled.

        By itself, it puts back those from the start of the process. The runtimes of Java and Julia need theirs until
        the very end, since they get such signals when nothing is wrong.
        """
        actions = _actions_if_mixed()
        was_enabled = self._disable()
        if was_enabled and actions:
            self._begin()  # to learn the address of its handler
            ours = _action_of(signal.SIGSEGV)[0]
            self._disable()
            for number, action in actions.items():
                if action[0] != ours:
                    _sigaction(number, action, None)
        return bool(was_enabled)


def _actions_if_mixed() -> dict[int, Any]:
    """Return the actions of the signals, or none if all have the same handler or ``ctypes``, which torch loads, is absent."""
    with contextlib.suppress(AttributeError, KeyError, OSError):
        actions: dict[int, Any] = {number: _action_of(number) for number in _SIGNALS}
        if len({action[0] for action in actions.values()}) > 1:
            return actions
    return {}


def _action_of(number: int) -> Any:
    """Return a signal's ``struct sigaction``, whose first word is the handler."""
    action = (sys.modules["ctypes"].c_void_p * 32)()
    _sigaction(number, None, action)
    return action


def _sigaction(number: int, new: Any, old: Any) -> None:
    sys.modules["ctypes"].pythonapi["sigaction"](int(number), new, old)
