"""Diversion of a replacement process's writes from logs that it shares with other ranks, until it has caught up.

Many scripts empty their log, or write its header, on every rank. ``originals`` would restore a copy, and lose the lines
that a survivor adds in the meantime. Instead the newcomer gets a scratch file, whose descriptors are later pointed at
the log.
"""

from __future__ import annotations

import contextlib
import os
import sys

from ..line import CAUGHT_UP, DIRECTORY, JOINS

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

_LOGS = (".log", ".out", ".err", ".txt", ".csv", ".tsv", ".jsonl", ".ndjson")


def claims_of(claims: str, name: str) -> str:
    """Return the folder under ``claims`` that has one file for each rank that writes the log ``name``.

    ``name`` is relative to the working directory.
    """
    import hashlib

    return os.path.join(claims, hashlib.sha256(os.fsencode(name)).hexdigest())


def _scratch_file() -> int:
    """Return the descriptor of a file without a name. The Pythons of conda have no ``os.memfd_create``."""
    import tempfile

    descriptor, path = tempfile.mkstemp(dir=os.environ.get(DIRECTORY))
    os.unlink(path)
    return descriptor


class SharedLogs:
    """The shared logs whose writes this process diverts to scratch files. Arguments match ``OpenFiles``."""

    def __init__(
        self, working_directory: Callable[[], str], claims: str, *, is_external: bool
    ) -> None:
        self._working_directory, self._claims = working_directory, claims
        self._began_in = os.getcwd() + os.sep
        self._diverted: list[tuple[os.stat_result, str, int]] = []
        self._is_external, self.has_ended = is_external, False
        self._created: set[str] = set()
        os.register_at_fork(after_in_child=self.end)  # a child never catches up

    def divert(self, path: str, *, appends: bool) -> int | None:
        """Return a scratch descriptor to use instead of ``path``, or None to open the file itself.

        Only a replacement process that is still catching up is diverted, and only from logs that other ranks may write.
        """
        may_train = not self.has_ended and "torch" in sys.modules
        if not (may_train and os.path.abspath(path).startswith(self._began_in)):
            return None
        path = os.path.realpath(path)  # a standby process waits here, and learns whether it joins
        if JOINS not in os.environ:
            return None
        if not os.path.isfile(path):
            self._created.add(path)
            return None
        if not (self._is_claimed(path) or self._may_have_unseen_writers(path)):
            return None
        descriptor = _scratch_file()
        self._diverted.append((os.fstat(descriptor), path, os.O_APPEND if appends else 0))
        return descriptor

    def _is_claimed(self, path: str) -> bool:
        folder = claims_of(self._claims, os.path.relpath(path, self._working_directory()))
        return os.path.isdir(folder) and bool(set(os.listdir(folder)) - {os.environ["RANK"]})

    def _may_have_unseen_writers(self, path: str) -> bool:
        """Return whether ``path`` looks like a log in an external folder, which other nodes may write unnoticed."""
        if not (self._is_external and path.endswith(_LOGS)) or path in self._created:
            return False
        import multiprocessing

        is_over = os.path.exists(os.path.join(os.environ[DIRECTORY], CAUGHT_UP))
        return not is_over and multiprocessing.parent_process() is None

    def end(self) -> None:
        """Point the diverted descriptors, and the script's duplicates of them, at the ends of their logs."""
        self.has_ended = True
        while self._diverted:
            scratch, path, flags = self._diverted.pop()
            with contextlib.suppress(OSError):  # the script may have removed it
                log = os.open(path, os.O_WRONLY | flags)
                os.lseek(log, 0, os.SEEK_END)
                for descriptor in map(int, os.listdir("/proc/self/fd")):
                    with contextlib.suppress(OSError):  # that of the listing is closed by now
                        if os.path.samestat(os.fstat(descriptor), scratch):
                            os.dup2(log, descriptor, os.get_inheritable(descriptor))
                os.close(log)
