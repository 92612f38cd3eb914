"""The worker's side of the guard that keeps a restarted script's unread saves (``injected.workdir.unread_saves``)."""

from __future__ import annotations

import contextlib
import os
import shlex

import msgspec

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside.injected.line import RESTART
from distroml.runtime.script.worker.progress import pipe
from distroml.runtime.workspace.external.history import History, RestartOrders
from distroml.runtime.workspace.workdir.detection.leases import file_time_ns

MAX_WAITING_NOTICES = 8


class KeptSaves:
    """The source of the guard's settings, and the printer of its notices.

    Args:
        terminal: the launcher's stderr. The script's own may be redirected.
        on_restart: the arguments that the user has given for restarts.
    """

    def __init__(self, history: History, terminal: int, on_restart: str = "") -> None:
        self._history, self._terminal = history, terminal
        self._remark = (
            on_restart and f" The given --on-restart={shlex.quote(on_restart)} was not enough."
        )
        self._waiting: list[str] = []
        self._carried: list[str] = []
        """The notices of starts that died on their way to a memory snapshot. A resume from it puts their saves back."""
        self._may_resume = False

    def variables(self, run: str, start: int, *, may_resume: bool = False) -> dict[str, str]:
        """Return the environment variables that turn the guard on in a script that starts now.

        Args:
            may_resume: a later start may resume from memory, if this one fails before its first step.
        """
        self._may_resume = may_resume
        orders = RestartOrders(
            run=run,
            start=start,
            began_ns=file_time_ns(),
            trained_ns=self._history.trained_ns,
            started_over_ns=self._history.started_over_ns,
        )
        return {RESTART: msgspec.json.encode(orders).decode()}

    def hear(self, message: pipe.News) -> None:
        match message:
            case pipe.Trains(at_ns=at_ns):
                self._history.stepped(at_ns)
                self._may_resume = False
            case pipe.StartsOver(began_ns=began_ns, is_over=is_over):
                self._history.started(began_ns, is_over=is_over)
                carried, self._carried = self._carried, []
                self._waiting += carried * is_over
                if carried and is_over:
                    self._print()
            case pipe.Notice(text=text, is_due=is_due):
                self._waiting = [*self._waiting, text + self._remark][:MAX_WAITING_NOTICES]
                if is_due:
                    self._print()
            case pipe.NoticeIsDue(is_due=True):
                self._print()
            case pipe.NoticeIsDue():
                self._waiting.clear()

    def end(self, pipe: pipe.ProgressPipe, *, has_failed: bool = False) -> None:
        """Print what a script that has ended had still to say."""
        pipe.read()
        if has_failed and self._may_resume:
            self._carried, self._waiting = (
                [*self._carried, *self._waiting][:MAX_WAITING_NOTICES],
                [],
            )
        else:
            self._carried.clear()
        self._print()

    def _print(self) -> None:
        waiting, self._waiting = self._waiting, []
        for text in waiting:
            say(f"distroml: {text}")
            with contextlib.suppress(OSError):
                os.write(
                    self._terminal, f"distroml-run: {text}\n".encode(errors="backslashreplace")
                )
