"""Lets starters find the forkserver of a stack, and tells idle forkservers when to end.

Each forkserver has files in a directory that its node or project shares::

    NAME.sock   where starters connect
    NAME.log    its output; locked for as long as it lives
    NAME.idle   exists while it has no workers, and is as old as that state
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO, Final

from distroml.runtime.workspace.workdir.layout import locked

MAX_IDLE: Final = 2
"""The most idle forkservers, each of which takes about 300 MB. The node's slots limit the busy ones."""
BACKLOG: Final = 1024


class Entry:
    """The socket, log and idle marker files through which one forkserver is found and tracked."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.log = path.with_suffix(".log")
        self._socket, self._idle = path.with_suffix(".sock"), path.with_suffix(".idle")

    def connect(
        self, launch: Callable[[socket.socket, BinaryIO], None], check: Callable[[], None]
    ) -> socket.socket:
        """Return a connection to the forkserver, which accepts it once its imports are done.

        Args:
            launch: starts the forkserver with this listener and log, if none runs.
        """
        self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with locked(self.path.with_name("lock"), check), self._address() as address:
            with contextlib.suppress(FileNotFoundError, ConnectionRefusedError):
                return _connect(address)
            self.remove()
            self._remove_dead_entries()
            with socket.socket(socket.AF_UNIX) as listener, self.log.open("ab") as log:
                fcntl.flock(log, fcntl.LOCK_EX)
                listener.bind(address)
                listener.listen(BACKLOG)
                launch(listener, log)
                return _connect(address)

    def set_idle(self, is_idle: bool) -> None:
        with contextlib.suppress(OSError):  # without its mark, an idle forkserver ends
            if is_idle:
                self._idle.touch()
            else:
                self._idle.unlink()

    def may_stay_idle(self) -> bool:
        """Return whether this is one of the ``MAX_IDLE`` idle forkservers that were used last."""
        used_at = {}
        for mark in self.path.parent.glob("*.idle"):
            with contextlib.suppress(OSError):
                used_at[mark] = (mark.stat().st_mtime_ns, mark.name)
        return self._idle in sorted(used_at, key=used_at.__getitem__)[-MAX_IDLE:]

    @contextlib.contextmanager
    def _address(self) -> Iterator[str]:
        """Give the socket an address that is short enough, however long its path is."""
        directory = os.open(self.path.parent, os.O_PATH)
        try:
            yield f"/proc/self/fd/{directory}/{self._socket.name}"
        finally:
            os.close(directory)

    def _remove_dead_entries(self) -> None:
        for path in self.path.parent.glob("*.log"):
            with contextlib.suppress(BlockingIOError), path.open("ab") as log:
                fcntl.flock(log, fcntl.LOCK_EX | fcntl.LOCK_NB)
                Entry(path.with_suffix("")).remove()

    def remove(self) -> None:
        for path in (self._socket, self._idle, self.log):
            path.unlink(missing_ok=True)


def _connect(address: str) -> socket.socket:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(address)
        return connection.dup()
