"""One client for each cluster that this process talks to, so that nobody has to close a ``Job``."""

from __future__ import annotations

import atexit
import os
import threading
from collections.abc import Sequence

from distroml.client.asynchronous import AsyncClient
from distroml.client.blocking import Client

_clients: dict[tuple[int, tuple[str, ...]], Client] = {}
"""By process too: the thread of a client does not survive a fork."""
_lock = threading.Lock()


def client_for(url: str | Sequence[str] | None) -> Client:
    """The client of these nodes; None means those that ``DISTROML_URL`` names now."""
    urls = AsyncClient(url).urls
    key = (os.getpid(), urls)
    with _lock:
        if key not in _clients:
            _clients[key] = Client(urls)
        return _clients[key]


@atexit.register
def _close_all() -> None:
    for (pid, _), client in _clients.items():
        if pid == os.getpid():
            client.close()
