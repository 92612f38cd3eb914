"""Ports for processes that are yet to start on this machine."""

from __future__ import annotations

import random
import socket
from collections.abc import Iterator
from typing import Final

_PORTS: Final = range(20_000, 32_000)
"""Below the kernel's ephemeral range, from which any connection could take one meanwhile."""


def unused_ports() -> Iterator[int]:
    """The loopback ports that nobody listens on now, in random order."""
    for port in random.SystemRandom().sample(_PORTS, len(_PORTS)):
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        yield port
