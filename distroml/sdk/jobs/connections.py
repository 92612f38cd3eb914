"""A cache of one client per cluster, so that a ``Job`` never needs to be closed."""

from __future__ import annotations

import atexit
import os
import threading
from collections.abc import Sequence

from distroml.client.blocking import Client
from distroml.client.transport.target import Target, find_target

_clients: dict[tuple[int, Target], Client] = {}
"""The clients by process id and target. The process id matters because a client's thread does not survive a fork."""
_lock = threading.Lock()


def client_for(url: str | Sequence[str] | None) -> Client:
    """Return the shared client for these nodes and the current credentials from the environment or the saved login."""
    target = find_target(url)
    key = (os.getpid(), target)
    with _lock:
        if key not in _clients:
            _clients[key] = Client(target.urls)
        return _clients[key]


@atexit.register
def _close_all() -> None:
    for (pid, _), client in _clients.items():
        if pid == os.getpid():
            client.close()
