"""One client for each cluster that this process talks to, so that nobody has to close a ``Job``."""

from __future__ import annotations

import atexit
import os
import threading
from collections.abc import Sequence

from distroml.client.blocking import Client
from distroml.client.transport.target import Target, find_target

_clients: dict[tuple[int, Target], Client] = {}
"""By process too: the thread of a client does not survive a fork."""
_lock = threading.Lock()


def client_for(url: str | Sequence[str] | None) -> Client:
    """The client of these nodes, with the credentials that the variables or the saved login name now."""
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
