"""The launcher's messages about waits, suspended ranks and its scripts' warnings. It does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from distroml.common.text.losses import add_kind
from distroml.model.nodes.names import in_users_words

if TYPE_CHECKING:
    from distroml.client.types import JobView

SETTLED_S: Final = 5.0
"""Time that a condition, such as a queued job or a suspended rank, must persist before it is reported."""
_WAITING: Final = ("QUEUED", "RECOVERING", "PAUSED")


class Notices:
    """A source of messages about lasting conditions, each of which is returned only once.

    Args:
        host: the name of this host.
    """

    def __init__(self, host: str) -> None:
        self._host = host
        self._said: set[object] = set()
        self._warnings: set[str] = set()
        self._wait, self._wait_since_s = "", 0.0
        self._suspended_since_s: dict[int, float] = {}

    def about_wait(self, job: JobView, now_s: float) -> list[str]:
        """Return why a job waits, if it has waited for long and that is news."""
        status = job["status"]
        wait = f"the run is {status.lower()}: {job['reason']}" if status in _WAITING else ""
        if wait != self._wait:
            self._wait, self._wait_since_s = wait, now_s
        if not wait or now_s - self._wait_since_s < SETTLED_S:
            return []
        return self._unsaid([((status, job["generation"]), in_users_words(wait, self._host))])

    def about_suspended(self, pids: Sequence[int], now_s: float) -> list[str]:
        """Return new messages about local ranks that remain suspended by a signal.

        Brief suspensions, such as a profiler's, are ignored.
        """
        self._suspended_since_s = {pid: self._suspended_since_s.get(pid, now_s) for pid in pids}
        text = "the rank with pid {0} is suspended; 'kill -CONT {0}' resumes it, and --hang-limit restarts a run that hangs"
        return self._unsaid(
            [
                (("suspended", pid, since_s), text.format(pid))
                for pid, since_s in self._suspended_since_s.items()
                if now_s - since_s >= SETTLED_S
            ]
        )

    def is_new_warning(self, text: str) -> bool:
        """Return whether no rank of this host has given such a warning yet, in any generation and with any figures."""
        return add_kind(self._warnings, text)

    def _unsaid(self, notices: Sequence[tuple[object, str]]) -> list[str]:
        lines = [text for key, text in notices if key not in self._said]
        self._said.update(key for key, _ in notices)
        return lines
