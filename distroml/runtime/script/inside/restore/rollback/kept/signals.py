"""Letting a signal that would end a script wait for the end of its step.

Slurm, systemd and others signal all processes of a job at once. A rank would then die in the middle of a step. Its own
handler must not run first either, or the snapshot would hold the script's decision to stop.
"""

from __future__ import annotations

import ctypes
import functools
import os
import re
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Any, Final

from distroml.runtime.script.inside.injected.hooks.features import STEERS
from distroml.runtime.script.inside.injected.hooks.table import MEMORY
from distroml.runtime.training import torch_compat

HELD: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
WARNINGS: Final = (signal.SIGUSR1, signal.SIGUSR2)
"""The signals at which the launcher saves the state. A script without a handler for them trains on."""
POLL_S: Final = 0.01


class _Holder:
    """The handler that stands in front of ``behind``, the script's own or the default action."""

    def __init__(self, signals: Signals, behind: Any) -> None:
        self.signals, self.behind = signals, behind

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if self.signals.hold(number):
            return
        if callable(self.behind):
            self.behind(number, frame)
        elif signal.getsignal(number) is self:  # and not called by a handler that has replaced it
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)


class Signals:
    """The signals of one script. They are held from ``watch`` until ``release``.

    Args:
        on_signal: is called in the handler of a signal that is held.
    """

    def __init__(self, on_signal: Callable[[], None]) -> None:
        self._on_signal, self._pid = on_signal, os.getpid()
        self._held: dict[int, None] = {}
        self._is_holding = False
        self._holders: dict[int, _Holder] = {}
        self._native = _caught_natively()
        """The signals that libraries such as ``faulthandler`` catch without Python's knowledge."""

    def watch(self) -> None:
        """Hold signals, also those for which the script has set a handler since the last call."""
        if threading.current_thread() is not threading.main_thread():
            return
        for number in HELD:
            present = signal.getsignal(number)
            if number in WARNINGS and present is signal.SIG_DFL and number not in self._native:
                MEMORY.note("stop-signals", STEERS)
                signal.signal(number, signal.SIG_IGN)
                continue
            is_ours = present is self._holders.get(number) and self._is_holding
            if not (is_ours or present in (None, signal.SIG_IGN) or number in self._native):
                holder = present if isinstance(present, _Holder) else _Holder(self, present)
                holder.signals = self  # it may be from before a recovery in place
                MEMORY.note("stop-signals", STEERS)
                signal.signal(number, holder)
                self._holders[number] = holder
        self._is_holding = True

    def hold(self, number: int) -> bool:
        """Note a signal, and return whether it waits."""
        if not self._is_holding or os.getpid() != self._pid:
            return False
        self._held[number] = None
        self._on_signal()
        return True

    def await_one(self, timeout_s: float) -> None:
        """Wait for a signal that is about to come, so that its handler runs here and not amid a step or a collective."""
        ends_s = time.monotonic() + timeout_s
        while self._is_holding and not self._held and time.monotonic() < ends_s:
            time.sleep(POLL_S)

    def release(self) -> None:
        """Let the held signals and later ones take effect. Any thread may call this, even if the main thread hangs."""
        was_holding, self._is_holding = self._is_holding, False
        is_main = threading.current_thread() is threading.main_thread()
        for number, holder in self._holders.items() if was_holding else ():
            present: object = signal.getsignal(number)
            if present is not holder:
                continue
            if is_main:
                signal.signal(number, holder.behind)
            elif not callable(holder.behind):
                ctypes.CDLL(None).signal(number, ctypes.c_void_p(signal.SIG_DFL))
        held, self._held = self._held, {}
        for number in held:
            if is_main:
                signal.raise_signal(number)
            else:
                os.kill(self._pid, number)


@functools.cache
def shield_loaders(patience_s: float) -> None:
    """Let the workers of data loaders outlast a signal to all processes, since their rank needs them for its step."""

    def relay(held: list[signal.Signals]) -> None:
        received = [signal.sigwaitinfo(held)]
        while received[-1].si_pid != os.getppid() and len(received) < len(held):
            if (following := signal.sigtimedwait(held, 2 * patience_s)) is None:
                break
            received.append(following)
        if (received[-1].si_pid, received[-1].si_signo) == (os.getppid(), signal.SIGTERM):
            os._exit(0)  # as torch's own handler does
        signal.pthread_sigmask(signal.SIG_UNBLOCK, held)
        for info in received:
            signal.raise_signal(info.si_signo)
        threading.Event().wait()  # only this thread can receive further signals

    def in_worker(set_handlers: Callable[[], None]) -> None:
        set_handlers()
        held = [number for number in HELD if signal.getsignal(number) is not signal.SIG_IGN]
        signal.pthread_sigmask(signal.SIG_BLOCK, held)
        threading.Thread(target=relay, args=(held,), name="distroml-signals", daemon=True).start()

    if (set_handlers := torch_compat.set_loader_handlers) is not None:
        MEMORY.steer(torch_compat.LOADER_SIGNALS, set_handlers.__name__, in_worker)


def _caught_natively() -> set[int]:
    with suppress(OSError):
        if match := re.search(r"SigCgt:\s*(\w+)", Path("/proc/self/status").read_text()):
            caught = (number for number in HELD if int(match[1], 16) >> (number - 1) & 1)
            return {number for number in caught if not callable(signal.getsignal(number))}
    return set()
