"""Error handling for a node that cannot start, cannot continue, or does not stop in time."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import socket
import threading
from collections.abc import AsyncIterator, Callable, Iterable, Iterator

from distroml.consensus.transport.peers import Address
from distroml.errors import ConfigError
from distroml.node.config.checked import NodeConfig
from distroml.node.registration import LEAVE_LIMIT_S, Reincarnate
from distroml.runtime.agent.identity import unusable

STOP_LIMIT_S = 12.0
"""How long components may take to stop, for example on a hung disk, before a forced exit.

Crashing is always safe.
"""
SHUTDOWN_LIMIT_S = LEAVE_LIMIT_S + STOP_LIMIT_S
"""The longest time from a stop signal to process exit. Init systems should wait longer."""
FINAL_LOG_TIMEOUT_S = 1.0
"""The timeout for logging before a forced exit, since the log file may be on the hung disk."""

_NOT_HERE = (errno.EADDRNOTAVAIL, socket.EAI_NONAME)

_log = logging.getLogger("distroml.node")


class NodeBroken(Exception):
    """A fatal error of the node process. Its data on disk is intact, so it can be restarted."""


def raise_for_dead(tasks: Iterable[asyncio.Task[None]]) -> None:
    """Raise NodeBroken for the first of these finished background tasks, if there is any.

    A node without its coordinator or supervisor must crash, or it would look alive and do nothing.
    """
    for task in tasks:
        error = None if task.cancelled() else task.exception()
        raise NodeBroken(f"its {task.get_name()} ended: {error!r}") from error


@contextlib.contextmanager
def directory_errors(config: NodeConfig) -> Iterator[None]:
    """Turn a disk error into a ConfigError that names the data directory."""
    try:
        yield
    except OSError as error:
        raise unusable(config.data_dir, error) from None


@contextlib.contextmanager
def address_errors(field: str, address: Address | None) -> Iterator[None]:
    """Turn a network error into a ConfigError that names the setting."""
    try:
        yield
    except OSError as error:
        hint = ""
        if address is not None and error.errno in _NOT_HERE:
            hint = f" No address of this machine has that name; --{field} 0.0.0.0:{address.port} listens on all addresses."
        raise ConfigError(
            f"{field} {address} cannot be used: {error.strerror or error}.{hint}", field=field
        ) from None


@contextlib.asynccontextmanager
async def stopping_parts() -> AsyncIterator[contextlib.AsyncExitStack]:
    """Yield an exit stack whose cleanup after an error is time-limited and never masks that error."""
    async with contextlib.AsyncExitStack() as stack:
        try:
            yield stack
        except Exception as error:
            limit = force_exit_after(STOP_LIMIT_S, error)
            try:
                await stack.aclose()
            except Exception:
                _log.exception("a component could not be stopped")
            if isinstance(error, Reincarnate):
                limit.cancel()
            raise


def force_exit_after(limit_s: float, cause: Exception | None = None) -> threading.Timer:
    """Start a timer that logs ``cause`` and forces the process to exit after ``limit_s``.

    It works even if a disk or another thread hangs. Cancel the returned timer to prevent the exit.
    """
    exit_code = cause.exit_code if isinstance(cause, ConfigError) else 1

    def leave() -> None:
        _after(FINAL_LOG_TIMEOUT_S, lambda: os._exit(exit_code))
        if cause is not None:
            _log.critical("%s", str(cause) or repr(cause))
        _log.error("did not stop within %g s; exiting", limit_s)
        os._exit(exit_code)

    return _after(limit_s, leave)


def _after(delay_s: float, action: Callable[[], None]) -> threading.Timer:
    timer = threading.Timer(delay_s, action)
    timer.daemon = True
    timer.start()
    return timer
