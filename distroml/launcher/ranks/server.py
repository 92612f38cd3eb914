"""The launcher's server for its local workers, which also signals their scripts at shutdown."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from distroml.common.host.process_tree import all_stats, state_of
from distroml.launcher.console import say
from distroml.launcher.ranks.logs import Logs
from distroml.runtime.script.worker.processes.launcher_link import (
    SOCKET,
    Ending,
    Finished,
    Greeting,
    IsCalm,
    Request,
    Started,
    Starting,
    Warns,
    decode,
    encode,
)

POLL_S: Final = 0.02


class RankServer:
    """A Unix socket server that sends workers their commands and log files, and tracks their scripts' pids.

    Each worker is served in its own thread.

    Args:
        are_wrapped: whether a rank may be a shell, which a signal kills while its child script is still saving.
        on_end: is called when a script has ended, before its worker continues.
        on_warning: is called with a worker's warning about its script and its kind, for one worker at a time.
    """

    def __init__(
        self,
        directory: Path,
        greeting: Greeting,
        logs: Logs,
        *,
        are_wrapped: bool,
        on_end: Callable[[], None] = lambda: None,
        on_warning: Callable[[str, str], None] = lambda text, kind: say(text),
    ) -> None:
        self._on_end, self._on_warning = on_end, on_warning
        self._greeting, self._logs, self._are_wrapped = greeting, logs, are_wrapped
        self._lock, self._warning_lock = threading.Lock(), threading.Lock()
        self._pids: set[int] = set()
        self._signal: signal.Signals | None = None
        self._calm: set[socket.socket] = set()
        """The workers whose scripts are calm."""
        self._woken, self._has_news = threading.Event(), False
        self._listener = socket.create_server(str(directory / SOCKET), family=socket.AF_UNIX)
        threading.Thread(target=self._accept, name="workers", daemon=True).start()

    def running(self) -> list[int]:
        """Return the pids of the scripts that have not ended."""
        with self._lock:
            self._pids = set(filter(self._runs, self._pids))
            return sorted(self._pids)

    def note_news(self) -> None:
        """End ``await_news``, as when a script exits or a worker disconnects. Any thread may call this."""
        self._has_news = True
        self._woken.set()

    def await_news(self, usual_s: float, calm_s: float) -> bool:
        """Wait for news, and return whether there is any. While all scripts are calm, the wait may last ``calm_s``."""
        is_calm = len(self._calm) == len(self._greeting.ranks)
        if not self._woken.wait(calm_s if is_calm else usual_s):
            return False
        self._woken.clear()
        if has_news := self._has_news:
            self._has_news = False
        return has_news

    def hold(self, number: signal.Signals) -> None:
        """Announce ``shut_down``: no new script starts, and none is killed because another has ended."""
        with self._lock:
            self._signal = number

    def shut_down(self, number: signal.Signals, timeout_s: float) -> None:
        """Signal each script's process group, and kill those still running after the timeout.

        No new script starts after this call.
        """
        self._send(number)
        deadline_s = time.monotonic() + timeout_s
        while pids := self.running():
            if time.monotonic() >= deadline_s:
                named = ", ".join(map(str, pids))
                say(
                    f"killing what still runs {timeout_s:g} s after {number.name} (--shutdown-timeout): pid {named}"
                )
                self._send(signal.SIGKILL)
                return
            time.sleep(POLL_S)

    def close(self) -> None:
        with self._listener, contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # wakes the thread that accepts

    def _send(self, number: signal.Signals) -> None:
        with self._lock:
            self._signal = number
            for pid in self._pids:
                _signal_group(pid, number)

    def _runs(self, pid: int) -> bool:
        if state_of(pid) not in ("", "Z"):
            return True
        return self._are_wrapped and _has_members(pid)

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                worker, _ = self._listener.accept()
                threading.Thread(target=self._serve, args=(worker,), daemon=True).start()

    def _serve(self, worker: socket.socket) -> None:
        with contextlib.suppress(ConnectionError), worker, worker.makefile("rb") as requests:
            socket.send_fds(worker, [b"\0"], [0, 1, 2])
            worker.sendall(encode(self._greeting))
            for data in requests:
                match decode(data, Request):
                    case Starting() as start if self._signal is None:
                        worker.sendall(encode(self._logs.open(start)))
                    case Started(pid):
                        self._add(pid)
                        worker.sendall(encode(None))
                    case Finished(pid):
                        with self._lock:
                            self._pids.discard(pid)
                        worker.sendall(encode(None))
                    case Warns(text, kind):
                        with self._warning_lock:
                            self._on_warning(text, kind)
                        worker.sendall(encode(None))
                    case IsCalm(True):
                        self._calm.add(worker)
                    case IsCalm(False):
                        self._calm.discard(worker)
                        self._woken.set()
                    case Ending(pid):
                        self._on_end()
                        worker.sendall(encode(self._await_shutdown(pid)))
        self._calm.discard(worker)
        self.note_news()

    def _add(self, pid: int) -> None:
        with self._lock:
            self._pids.add(pid)
            if self._signal is not None:
                _signal_group(pid, self._signal)

    def _await_shutdown(self, pid: int) -> bool:
        """If the launcher is shutting down, wait for the script ``pid`` to exit and return ``True``."""
        self.note_news()
        while self._signal is not None and pid in self._pids:
            time.sleep(POLL_S)
        return self._signal is not None


def _signal_group(group: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(group, number)


def _has_members(group: int) -> bool:
    for pid, stat in all_stats():
        with contextlib.suppress(OSError):
            if stat.state != "Z" and os.getpgid(pid) == group:
                return True
    return False
