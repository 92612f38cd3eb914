"""The point where a standby process blocks until its worker releases it. ``fence`` decides when."""

from __future__ import annotations

import contextlib
import json
import os
import select
import shutil
import stat
import sys
import threading

from . import callers, streams
from .line import HELD_OUTPUT, IMPORTS, LAUNCHER, ORDERS

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from .imports import Imports
    from .line import Line

POLL_S = 1.0

_stat = os.stat  # the fence replaces it


class Gate:
    """A one-shot gate that blocks a standby process until its worker releases it.

    Args:
        descriptor: a pipe that delivers the generation's environment variables and extra arguments. It is closed
            without data if the process is not needed.
    """

    def __init__(self, directory: str, descriptor: int, line: Line, imports: Imports) -> None:
        self._directory, self._descriptor = directory, descriptor
        self._line, self._imports = line, imports
        with open(os.path.join(directory, ORDERS), "rb") as file:
            self.orders = json.load(file)
        """The worker's settings, with the fields of ``processes.program.StandbyOrders``."""
        self.on_open: list[Callable[[], object]] = []
        self.on_release: list[Callable[[], object]] = []
        """Callbacks that run after ``on_open``, once the generation's environment variables are set."""
        self.arguments = sys.argv
        """The list to which the command's extra arguments are appended on release."""
        self._environment, self._folder = dict(os.environ), os.getcwd()
        self._seen: dict[str, object] = {}
        self._closed = True
        self._ran_ahead = False
        self._turn = threading.Lock()
        self._own = threading.local()

    @property
    def holds(self) -> bool:
        """Whether the calling thread must wait at the gate. The gate's own operations are exempt."""
        return self._closed and not getattr(self._own, "busy", False)

    def saw(self, path: str) -> None:
        """Record that the script has accessed a file. If it changes before the release, the script restarts."""
        if path not in self._seen:
            self._seen[path] = _signature(path)

    def writes(self, path: str) -> None:
        """Exempt a private file that this process writes, such as a generated module, from the change check."""
        self._seen.pop(path, None)

    def wait(self, before: str, *, run_ahead: bool = True) -> None:
        """Block until the standby process is released as a rank. ``before`` describes what it was about to do.

        With ``run_ahead``, the main thread preloads the running script's imports while it waits.
        """
        if not self.holds:
            return
        is_main = threading.current_thread() is threading.main_thread()
        if run_ahead and is_main and not self._ran_ahead and not callers.is_importing():
            self._ran_ahead = True
            self._import_while_waiting(before)
        self._own.busy = True
        with self._turn:
            if self._closed:
                self._line.tell("Waits", before[:200])
                self._open(*self._released())

    def _import_while_waiting(self, before: str) -> None:
        """Import what the running script imports, now and later, until the release."""
        notes, done_bytes = self.orders["imports"], -1
        release = select.poll()
        release.register(self._descriptor, select.POLLIN)
        while not release.poll(0 if done_bytes < 0 else 1000 * POLL_S):
            size_bytes = os.fstat(notes).st_size
            if size_bytes != done_bytes:
                done_bytes = size_bytes
                self._imports.run_ahead(os.pread(notes, size_bytes, 0), lambda: not release.poll(0))
                self._line.tell("Waits", before[:200])
        os.close(notes)

    def _released(self) -> tuple[dict[str, str], list[str]]:
        with open(self._descriptor, "rb", closefd=False) as pipe:
            message = pipe.read()
        if not message:
            os._exit(0)  # exit handlers could have effects
        variables, words = json.loads(message)
        return variables, words

    def _open(self, variables: dict[str, str], words: list[str]) -> None:
        for undo in self.on_open:
            undo()
        changed = [
            path for path, signature in self._seen.copy().items() if _signature(path) != signature
        ]
        with contextlib.suppress(OSError):
            self._take_streams(shows_held=not changed)
            if changed:
                why = f"{changed[0]} has changed since the standby process read it"
                os.write(2, os.fsencode(f"distroml: cold start: {why}\n"))
        if changed:
            self._restart(variables, words)
        self.arguments.extend(words)
        self._imports.set_variables(variables)
        for hook in self.on_release:
            hook()
        self._closed = False

    def _take_streams(self, *, shows_held: bool) -> None:
        with open(self.orders["log"], "wb") as log:
            if LAUNCHER in self._environment:
                streams.take_over(self._directory, shows_held=shows_held)
                streams.copy_to_log(self._directory)
                return
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
            if shows_held:
                with open(os.path.join(self._directory, HELD_OUTPUT), "rb") as held:
                    shutil.copyfileobj(held, log)

    def _restart(self, variables: dict[str, str], words: list[str]) -> None:
        command = self.orders["command"] + words
        try:
            os.unlink(os.path.join(self._directory, IMPORTS))
            os.chdir(self._folder)
            os.execvpe(command[0], command, {**self._environment, **variables})
        finally:
            os._exit(1)  # the script could catch an error, and continue with what it has read


def _signature(path: str) -> object:
    """Return a value that changes when a file does. For a directory, only its existence counts."""
    try:
        status = _stat(path)
    except (OSError, ValueError):
        return None
    return stat.S_ISDIR(status.st_mode) or (status.st_size, status.st_mtime_ns)
