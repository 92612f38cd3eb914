"""The launcher's signal handlers. A signal that ends it becomes an exception of its main thread."""

from __future__ import annotations

import math
import signal
import time
from collections.abc import Callable, Iterable

from distroml.launcher.console import say

ECHO_S = 0.5
"""Signals within this time count as one: ``timeout`` and ``uv run`` repeat what the whole process group has received."""
WARNINGS = ("SIGUSR1", "SIGUSR2")
"""The signals with which schedulers ask all processes of a job to save."""


class Signalled(BaseException):
    """The launcher has received one of ``--signals-to-handle``."""

    def __init__(self, number: int) -> None:
        self.number = signal.Signals(number)


def raise_on(names: Iterable[str]) -> None:
    """Install handlers that raise ``Signalled`` for the named signals. As in torchrun, a bad name only warns."""
    last_s = -math.inf

    def handle(number: int, frame: object) -> None:
        nonlocal last_s
        if time.monotonic() - last_s >= ECHO_S:
            last_s = time.monotonic()
            raise Signalled(number)

    for name in names:
        try:
            signal.signal(signal.Signals[name], handle)
        except (KeyError, OSError):
            say(f"--signals-to-handle: {name} is not a signal that can be handled")


def leave_to_ranks(handled: Iterable[str], keep_state: Callable[[], None] | None = None) -> None:
    """Survive the ``WARNINGS`` that are not ``handled``, since the ranks would be killed with the launcher while they save."""

    def handle(number: int, frame: object) -> None:
        name, then = signal.Signals(number).name, "goes on"
        if keep_state is not None:
            keep_state()
            then = "writes the state"
        say(f"received {name} and {then}; it passes on only the --signals-to-handle")

    for name in set(WARNINGS) - set(handled):
        signal.signal(signal.Signals[name], handle)
