"""A minimal thread-safe HTTP connection pool. urllib3's pool would double the CPU time of a range request."""

from __future__ import annotations

import atexit
import contextlib
import os
import ssl
from collections import deque
from collections.abc import Iterator, Mapping
from functools import cache
from http.client import HTTPConnection, HTTPResponse, HTTPSConnection
from urllib.parse import urlsplit

KEPT_CONNECTIONS = 64
"""The maximum number of idle connections per server."""

_idle: dict[tuple[str, str], deque[HTTPConnection]] = {}
"""The idle connections by scheme and host."""


@contextlib.contextmanager
def getting(url: str, headers: Mapping[str, str], silence_s: float) -> Iterator[HTTPResponse]:
    """Send a GET and yield the response. The connection returns to the pool if the response is read completely.

    Raises ``OSError`` or ``HTTPException`` on failure.
    """
    scheme, host, path, _, _ = urlsplit(url)
    idle = _idle.setdefault((scheme, host), deque())
    try:
        connection = idle.pop()
        response = _request(connection, path, headers, silence_s)
    except (IndexError, ConnectionError, ssl.SSLError):  # servers close idle connections
        if scheme == "https":
            connection = HTTPSConnection(
                host, context=_tls_context(os.environ.get("AWS_CA_BUNDLE"))
            )
        else:
            connection = HTTPConnection(host)
        response = _request(connection, path, headers, silence_s)
    try:
        with response:
            yield response
    finally:
        if response.length == 0 and not response.will_close and len(idle) < KEPT_CONNECTIONS:
            idle.append(connection)
        else:
            connection.close()


def _request(
    connection: HTTPConnection, path: str, headers: Mapping[str, str], silence_s: float
) -> HTTPResponse:
    try:
        connection.timeout = silence_s
        if connection.sock is not None:
            connection.sock.settimeout(silence_s)
        connection.request("GET", path, headers=headers)
        return connection.getresponse()
    except BaseException:
        connection.close()
        raise


@cache
def _tls_context(authorities: str | None) -> ssl.SSLContext:
    return ssl.create_default_context(cafile=authorities or None)


def _close_idle() -> None:
    """Close all idle connections, which a forked child must not use. Closing sends nothing, even with TLS."""
    for idle in list(_idle.values()):
        while idle:
            idle.pop().close()


os.register_at_fork(after_in_child=_close_idle)
atexit.register(_close_idle)
