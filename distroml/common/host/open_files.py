"""The limit on open files and sockets: raising it, and degrading gracefully when it is reached.

The default soft limit is low because old programs cannot handle high descriptor numbers; others are
expected to raise it.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import resource
import socket
import sys
from typing import Any

INHERITED = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
"""The soft limit that this process started with. It is restored for workers and scripts, whose code may not
handle high descriptors.
"""
WARN_AGAIN_S = 60.0
RESERVE = 4
MACOS_OPEN_MAX = 10_240
_EXHAUSTED = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})

_log = logging.getLogger(__name__)


def limit() -> int:
    """Return the current soft limit on open files."""
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return sys.maxsize if most == resource.RLIM_INFINITY else most


def inherit(files: int) -> None:
    """Set the soft limit as if this process had started with it."""
    global INHERITED
    set_limit(files)
    INHERITED = resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def raise_limit() -> None:
    """Raise the soft limit as far as is possible without privileges."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    if sys.platform == "darwin":  # macOS defaults to 256 and rejects its own hard limit
        set_limit(max(limit(), min(most, MACOS_OPEN_MAX)))
    set_limit(most)


def raise_limit_to(files: int) -> None:
    """Raise the soft limit if it is lower, as far as the hard one allows."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit() < files:
        set_limit(files if most == resource.RLIM_INFINITY else min(files, most))


def set_limit(files: int) -> None:
    """Set the soft limit, which child processes inherit. Do nothing if the system rejects the value."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(ValueError, OSError):  # macOS allows less than it reports
        resource.setrlimit(resource.RLIMIT_NOFILE, (files, most))


class AcceptErrorHandler:
    """An event loop exception handler that rejects connections when file descriptors run out.

    By itself asyncio leaves them waiting, tries again up to 1,024 times in a row for each listener,
    and logs each time. Descriptors are kept in reserve, and one is released to accept and close a
    connection.
    """

    def __init__(self) -> None:
        self._reserve: list[int] = []
        self._refill()
        self._turned_away = 0
        self._warned_s: float | None = None

    def handle(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Handle an event loop exception. Pass this method to ``loop.set_exception_handler``."""
        error, listener = context.get("exception"), context.get("socket")
        if listener is None or not isinstance(error, OSError) or error.errno not in _EXHAUSTED:
            loop.default_exception_handler(context)
            return
        if listener.family != socket.AF_UNIX and not self._reject_connection(listener.fileno()):
            # The backlog is empty. Leave a descriptor free, so that asyncio sees that too and stops
            # retrying. But never the last one: a connection that arrives just now takes it for good.
            if not self._reserve:
                self._refill()
            loop.call_soon(self._refill)
            return
        now_s = loop.time()
        if self._warned_s is None or now_s - self._warned_s >= WARN_AGAIN_S:
            self._warned_s = now_s
            _log.warning(
                "cannot accept connections: %s (this process may open %d; see LimitNOFILE= or ulimit -Hn). "
                "Rejected so far: %d",
                error.strerror,
                limit(),
                self._turned_away,
            )

    def _reject_connection(self, listener: int) -> bool:
        """Accept and close one connection using a reserved descriptor.

        Return False if accepting failed, in which case that descriptor is left free.
        """
        if not self._reserve:
            self._refill()
            return True
        os.close(self._reserve.pop())
        server = socket.socket(fileno=listener)
        try:
            server.accept()[0].close()
        except OSError:  # empty backlog, or another thread took the descriptor
            return False
        finally:
            server.detach()
        self._turned_away += 1
        self._refill()
        return True

    def _refill(self) -> None:
        with contextlib.suppress(OSError):
            while len(self._reserve) < RESERVE:
                self._reserve.append(os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC))
