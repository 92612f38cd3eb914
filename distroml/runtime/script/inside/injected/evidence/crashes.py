"""Has ``faulthandler`` write the Python frames of a thread that crashes into a file of the worker's.

The process then dies of the same signal as without it. A script that enables ``faulthandler`` itself gets it for itself.
"""

from __future__ import annotations

import contextlib
import faulthandler
import os
import sys

from ..imports import wrap
from ..line import CRASHES

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from ..imports import Imports


def install(directory: str, imports: Imports) -> None:
    """Record the crashes of this process and its forks. Called once at interpreter startup."""
    if faulthandler.is_enabled():  # by PYTHONFAULTHANDLER or -X
        return
    with contextlib.suppress(OSError, RuntimeError):
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT
        handler = _Handler(os.open(os.path.join(directory, CRASHES), flags, 0o600))
        imports.after(
            "torch.utils.data._utils.signal_handling",
            lambda module: wrap(module, "_set_worker_signal_handlers", handler.in_loader_worker),
        )


class _Handler:
    """DistroML's use of ``faulthandler``, which the script does not see."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor, self._is_ours = descriptor, True
        self._enable, self._disable = faulthandler.enable, faulthandler.disable
        self._begin()
        wrap(faulthandler, "enable", self._hand_over)
        wrap(faulthandler, "is_enabled", self._unless_ours)
        wrap(faulthandler, "disable", self._unless_ours)

    def in_loader_worker(self, set_handlers: Callable[[], None]) -> None:
        """Let torch set its handlers, which replace all others, and put ours in front of them."""
        if self._is_ours:
            self._disable()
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

    def _unless_ours(self, function: Callable[[], bool]) -> bool:
        return not self._is_ours and function()
