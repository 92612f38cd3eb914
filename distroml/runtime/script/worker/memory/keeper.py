"""The workers' service that holds a node's memory snapshots open while its scripts restart.

The files are anonymous, so the kernel frees them when the job's last worker on the node exits, however that happens. A
script passes their descriptors to all workers of its node, and the next script requests them.
"""

from __future__ import annotations

import contextlib
import os
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from distroml.runtime.script.inside.restore.rollback.arenas.arena import Arena
from distroml.runtime.script.inside.restore.rollback.arenas.keepers import (
    TIMEOUT_S,
    close,
    receive,
    short_path,
)
from distroml.runtime.script.inside.restore.rollback.plans import RankInfo


class Keeper:
    """A worker's background server that holds the descriptors of memory snapshots.

    It listens on a socket in ``directory``. If that cannot be created, scripts run without snapshots.
    """

    def __init__(self, directory: Path, worker: int) -> None:
        self.rank_info: Callable[[], RankInfo | None] = lambda: None
        """A callback that returns the rank's identity and topology (``RankInfo``) in this generation.

        It is lazy, because few scripts need the result.
        """
        self._files: list[int] = []
        self._changing = threading.Lock()
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with contextlib.suppress(OSError):
            directory.mkdir(0o700, parents=True, exist_ok=True)
            with short_path(directory) as short:
                self._listener.bind(f"{short}/{worker}")
            self._listener.listen(socket.SOMAXCONN)
            threading.Thread(target=self._serve, name="snapshot-keeper", daemon=True).start()

    @property
    def has_arenas(self) -> bool:
        """Whether a script on this node has begun a loop with memory snapshots."""
        return bool(self._files)

    @contextlib.contextmanager
    def arenas(self) -> Iterator[list[Arena]]:
        """Open the node's arenas for reading."""
        with contextlib.ExitStack() as opened:
            with self._changing:
                arenas = [
                    opened.enter_context(contextlib.closing(Arena(os.dup(file))))
                    for file in self._files
                ]
            yield arenas

    def _serve(self) -> None:
        while True:
            with contextlib.suppress(OSError), self._listener.accept()[0] as client:
                client.settimeout(TIMEOUT_S)
                request, files = receive(client)
                if request == b"keep":
                    with self._changing:
                        files, self._files = self._files, files
                    close(files)
                    client.send(b"kept")
                else:
                    close(files)
                    socket.send_fds(client, [msgspec.msgpack.encode(self.rank_info())], self._files)
