"""Passes signals on to a launcher that runs as a child of this process."""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from collections.abc import Iterable, Iterator

from distroml.launcher.signals import WARNINGS


@contextlib.contextmanager
def signals_to(pid: int | None, handled: Iterable[str]) -> Iterator[None]:
    """Within the block, send the signals that a launcher acts on to ``pid``, or ignore them if that is None.

    A signal to the whole process group thus reaches the launcher twice, which it counts as once.
    """

    def pass_on(number: int, frame: object) -> None:
        if pid is not None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    with contextlib.ExitStack() as restored:
        if threading.current_thread() is threading.main_thread():
            for name in {*handled, *WARNINGS}:
                with contextlib.suppress(KeyError, OSError):  # the launcher reports a bad name
                    number = signal.Signals[name]
                    before = signal.signal(number, pass_on)
                    restored.callback(signal.signal, number, before or signal.SIG_DFL)
        yield
