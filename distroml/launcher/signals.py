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
"""The signals with which schedulers ask a job to save."""
_relayed: set[int] = set()
"""The signals that have ended the run on another host, and have not arrived at this one yet."""


class Signalled(BaseException):
    """The launcher has received one of ``--signals-to-handle``."""

    def __init__(self, number: int) -> None:
        self.number = signal.Signals(number)


def raise_on(names: Iterable[str]) -> None:
    """Install handlers that raise ``Signalled`` for the named signals. As in torchrun, a bad name only warns."""
    last_s = -math.inf

    def handle(number: int, frame: object) -> None:
        nonlocal last_s
        if time.monotonic() - last_s < ECHO_S:
            return
        last_s = time.monotonic()
        if number not in _relayed:
            raise Signalled(number)
        _relayed.remove(number)
        say(f"the run is already ending; another {signal.Signals(number).name} stops the waiting")

    for name in names:
        try:
            signal.signal(signal.Signals[name], handle)
        except (KeyError, OSError):
            say(f"--signals-to-handle: {name} is not a signal that can be handled")


def note_relayed(number: signal.Signals) -> None:
    """Count the next such signal as the one that another host has passed on, and not as a second one.

    A scheduler or a parallel shell can send one Ctrl-C to every host, and the first host's news can overtake it.
    """
    _relayed.add(number)


def leave_to_ranks(
    handled: Iterable[str],
    keep_state: Callable[[], None] | None = None,
    pass_on: Callable[[int], None] | None = None,
) -> None:
    """Survive the ``WARNINGS`` that are not ``handled``, since the ranks would be killed with the launcher while they save."""
    last_s: dict[int, float] = {}

    def handle(number: int, frame: object) -> None:
        if time.monotonic() - last_s.get(number, -math.inf) < ECHO_S:
            return
        last_s[number] = time.monotonic()
        then, ranks = "goes on", "it passes on only the --signals-to-handle"
        if keep_state is not None:
            keep_state()
            then = "writes the state"
        if pass_on is not None:
            pass_on(number)
            ranks = "ranks with a handler for it get it too"
        say(f"received {signal.Signals(number).name} and {then}; {ranks}")

    for name in set(WARNINGS) - set(handled):
        signal.signal(signal.Signals[name], handle)
